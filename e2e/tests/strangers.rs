//! Attacks by people without an administrator's rights: authors of Services, Pods, hosts in the network, single nodes. Each test is an
//! attack, and passes if nobody else is affected.
//!
//! `docs/security.md` lists the threats. These tests show the results:
//!
//! | Threat | Tests |
//! |---|---|
//! | request an address that is reserved | `strangers/claims`: `no_service_gets_an_address_that_is_something_else_in_the_cluster` |
//! | request an address of keepalived or kube-vip | `strangers/claims`: `an_address_that_something_else_has_put_on_a_node_is_no_services` |
//! | forge annotations of the programs | `strangers/admission`: `authors_do_not_write_what_the_allocator_writes_and_their_tools_go_on_working`, `strangers/record`: `what_an_author_forges_is_not_adopted_and_what_was_ours_is` |
//! | claim that a node's address is announced already | `conflicts`: `an_address_of_a_node_or_of_the_api_server_is_announced_by_nobody` |
//! | skip the check for a foreign host's address | `conflicts`: `an_address_of_a_foreign_host_is_not_announced_and_the_service_gets_another` |
//! | conflict with others on a shared address by a change | `strangers/claims`: `who_changes_a_claim_gives_way_and_keys_hold_within_a_namespace` |
//! | guess the sharing key of another namespace | `ledger`: `a_key_holds_within_a_namespace_and_beyond_only_where_both_name_the_other` |
//! | learn names of other namespaces from errors | `refusal`: `no_author_is_told_the_name_of_a_service_of_another_namespace` |
//! | block a pool by `spec.externalIPs` | `reserved`: `neither_a_node_nor_a_namespace_takes_a_pool_by_writing_its_addresses_down` |
//! | create large or very many objects | `strangers/memory`: `five_hundred_large_services_and_a_hundred_thousand_endpoints_stop_no_program_running_or_started_anew`, `slim`: `only_known_annotations_are_read_and_none_beyond_its_length` |
//! | create Services with thousands of ports | `strangers/memory`: `thousands_of_ports_stop_no_program_when_a_node_dies`, `many_pods_and_nodes_behind_thousands_of_ports_stop_no_agent` |
//! | create ServiceGroups in other namespaces | `turns`: `groups_of_other_namespaces_are_told_to_their_authors_and_to_who_asks_for_them` |
//! | write control characters | `annotations`: `no_value_writes_into_its_readers_terminal_or_log`, `render`: `nothing_in_a_text_writes_into_the_terminal_but_our_colours` |
//! | fill the metrics with names | `lbnodeagent/metrics`: `series_end_with_what_they_tell_of` |
//! | use the group of another namespace | `namespaces`: `enforcement_confines_a_namespace_and_closes_its_groups` |
//! | open many connections, or announce huge messages | `strangers/bytes`: `lengths_of_gigabytes_on_the_gossips_port_cost_an_agent_nothing`, `members`: `one_address_has_so_many_streams_and_strangers_none_while_members_join` |
//! | send invalid packets | `corpus`: `what_was_worth_keeping_is_read_again` |
//! | hold HTTP connections open | `strangers/bytes`: `held_http_connections_keep_no_probe_and_no_scrape_away` |
//! | read protected metrics | `strangers/bytes`: `metrics_are_for_those_whom_the_api_server_lets_where_that_is_wanted` |
//! | send gossip with another key | `members`: `a_member_with_another_key_does_not_join_and_disturbs_nobody`, `foreign_packets_and_streams_are_survived` |
//! | flood the ports with datagrams | `strangers/bytes`: `floods_of_datagrams_move_no_address_and_keep_no_node_from_taking_over` |
//! | repeat a recorded query of the watch | `standby`: `a_question_that_was_overheard_is_answered_once_and_only_to_a_node` |
//! | answer for every new address | `strangers/claims`: `a_host_that_has_every_address_moves_no_more_services_than_its_share_of_the_pool` |
//! | take the address of a dead node | `partitions`: `a_host_with_the_address_of_a_dead_node_does_not_keep_its_vips` |
//! | flood nodes with queries for connections | `lbnodeagent/forwarding`: `flood_of_packets_without_a_connection_is_returned_at_a_limited_rate` |
//! | send queries for connections as a stranger | `lbnodeagent/forwarding`: `packets_of_peers_are_served_or_returned` |
//! | return packets in a node's name | `lbnodeagent/forwarding`: `returned_packet_is_searched_at_all_peers_and_its_node_remembered` |
//! | send packets of connections that do not exist | `lbnodeagent/forwarding`: `flood_of_packets_without_a_connection_is_returned_at_a_limited_rate` |
//! | send large packets of such connections | `lbnodeagent/forwarding`: `flood_of_packets_without_a_connection_is_returned_at_a_limited_rate` |
//! | list Pods of others in an `EndpointSlice` | `bypass`: `endpoints_of_one_port_say_nothing_about_another_port_of_the_vip` |
//! | write Services or LBNodes of others from a node | `strangers/admission`: `an_agent_writes_the_lbnode_of_its_own_node_only_and_no_service` |
//! | report living nodes as missing | `lbnodeagent/standby`: `false_calls_cost_some_questions_a_second_however_many_there_are`, `one_that_was_called_missing_is_judged_by_what_it_answers_itself` |
//! | report living nodes as dead | `deaths`: `more_than_half_of_all_agents_have_to_say_it` |
//! | change other fields of Services as the allocator | `strangers/admission`: `the_allocator_changes_of_a_service_what_it_has_to_and_nothing_else` |
//! | change other fields of Pods as the allocator | `dead_nodes`: `most_agents_together_have_the_pods_of_a_dead_node_marked_not_ready` |
//! | change other ConfigMaps as the allocator | `history`: `who_had_an_address_is_kept_over_restarts_and_costs_few_writes` |
//! | create other Secrets as the allocator | `strangers/admission`: `the_allocator_creates_the_secret_with_the_gossip_key_and_no_other` |
//! | join with another key | `membership`: `an_agent_with_another_key_is_let_in_by_nobody_and_announces_nothing`, `conflicts`: `an_address_of_a_foreign_host_is_not_announced_and_the_service_gets_another` |
//! | overwrite the status of a Service | `strangers/record`: `a_status_that_another_controller_overwrites_is_told_of_and_not_fought_over` |
#![allow(clippy::expect_used, clippy::unwrap_used, reason = "tests")]

mod admission;
mod bytes;
mod claims;
mod memory;
mod record;
