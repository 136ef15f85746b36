//! Attacks by people without an administrator's rights: authors of Services, Pods, hosts in the network, single nodes. Each test is an
//! attack, and passes if nobody else is affected.
//!
//! `docs/security.md` lists the threats. These tests show the results:
//!
//! | Threat | Tests |
//! |---|---|
//! | request an address that is reserved | `strangers/claims`: `reserved_address_is_never_allocated` |
//! | request an address of keepalived or kube-vip | `strangers/claims`: `foreign_address_on_node_is_reserved` |
//! | forge annotations of the programs | `strangers/admission`: `authors_cannot_write_managed_annotations`, `strangers/record`: `only_genuine_leftovers_are_adopted` |
//! | claim that a node's address is announced already | `conflicts`: `node_address_is_never_announced` |
//! | skip the check for a foreign host's address | `conflicts`: `conflicting_address_is_replaced_unannounced` |
//! | conflict with others on a shared address by a change | `strangers/claims`: `changed_claim_yields_and_keys_are_namespaced` |
//! | guess the sharing key of another namespace | `ledger`: `cross_namespace_sharing_needs_both_sides` |
//! | learn names of other namespaces from errors | `refusal`: `refusals_hide_names_of_other_namespaces` |
//! | block a pool by `spec.externalIPs` | `reserved`: `node_or_namespace_cannot_reserve_whole_pool` |
//! | create large or very many objects | `strangers/memory`: `large_objects_stay_within_memory_limit`, `slim`: `annotations_are_filtered_and_truncated` |
//! | create Services with thousands of ports | `strangers/memory`: `node_death_with_many_ports_fits_memory`, `many_pods_behind_many_ports_fit_memory` |
//! | create ServiceGroups in other namespaces | `turns`: `out_of_scope_group_is_reported` |
//! | write control characters | `annotations`: `control_characters_become_spaces`, `render`: `sanitize_keeps_only_color_escapes` |
//! | fill the metrics with names | `lbnodeagent/metrics`: `series_are_removed_with_their_subject` |
//! | use the group of another namespace | `namespaces`: `enforcement_confines_namespace_closes_groups` |
//! | open many connections, or announce huge messages | `strangers/bytes`: `huge_gossip_frames_cost_no_memory`, `members`: `stream_limits_do_not_block_members` |
//! | send invalid packets | `corpus`: `corpus_replays_without_panic` |
//! | hold HTTP connections open | `strangers/bytes`: `held_connections_block_no_probe_or_scrape` |
//! | read protected metrics | `strangers/bytes`: `metrics_auth_admits_only_authorized_tokens` |
//! | send gossip with another key | `members`: `member_with_wrong_key_cannot_join`, `gossip_survives_malformed_traffic` |
//! | flood the ports with datagrams | `strangers/bytes`: `udp_flood_neither_moves_nor_blocks_vips` |
//! | repeat a recorded query of the watch | `standby`: `captured_probe_is_answered_once_to_nodes` |
//! | answer for every new address | `strangers/claims`: `foreign_host_quarantines_limited_pool_share` |
//! | take the address of a dead node | `partitions`: `host_with_dead_nodes_ip_cannot_block_failover` |
//! | flood nodes with queries for connections | `lbnodeagent/forwarding`: `untracked_flood_is_rate_limited` |
//! | send queries for connections as a stranger | `lbnodeagent/forwarding`: `packets_of_peers_are_served_or_returned` |
//! | return packets in a node's name | `lbnodeagent/forwarding`: `returned_packet_triggers_peer_search` |
//! | send packets of connections that do not exist | `lbnodeagent/forwarding`: `untracked_flood_is_rate_limited` |
//! | send large packets of such connections | `lbnodeagent/forwarding`: `untracked_flood_is_rate_limited` |
//! | list Pods of others in an `EndpointSlice` | `bypass`: `forged_slice_does_not_affect_other_port` |
//! | write Services or LBNodes of others from a node | `strangers/admission`: `agent_writes_only_its_own_lbnode` |
//! | report living nodes as missing | `lbnodeagent/standby`: `false_alerts_are_rate_limited`, `alert_is_verified_by_own_probes` |
//! | report living nodes as dead | `deaths`: `dead_node_needs_majority_of_agents` |
//! | change other fields of Services as the allocator | `strangers/admission`: `allocator_changes_only_its_service_fields` |
//! | change other fields of Pods as the allocator | `dead_nodes`: `agent_majority_marks_dead_pods_not_ready` |
//! | change other ConfigMaps as the allocator | `history`: `history_survives_restart_with_few_writes` |
//! | create other Secrets as the allocator | `strangers/admission`: `allocator_creates_only_the_gossip_secret` |
//! | join with another key | `membership`: `agent_with_wrong_key_announces_nothing`, `conflicts`: `conflicting_address_is_replaced_unannounced` |
//! | overwrite the status of a Service | `strangers/record`: `overwritten_status_is_reported_not_fought` |
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "tests")]

mod admission;
mod claims;
mod floods;
mod forged_annotations;
mod memory;
