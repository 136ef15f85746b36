//! `lbnodeagent api-address` with real API servers and clients. `make bench-api` measures the same failures.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::control_plane_vip_fixture::{API_IPV4, API_IPV6, Contender, ControlPlaneVipFixture, Failure};
use e2e::{Lab, LabOptions, wait_until};

use crate::fixtures::{VERY_LONG_TIMEOUT, WAIT_TIMEOUT};

/// A client that is not woken sees no change for 30 s.
const MAX_BLIND_TIME: Duration = Duration::from_secs(20);
/// How long two nodes may have the address after a partition.
const MAX_DUPLICATE_TIME: Duration = Duration::from_secs(5);
/// Long enough for every API server to fail its check, and for a node to yield after that.
const OUTAGE_TIME: Duration = Duration::from_secs(7);

#[test]
fn failures_of_holder_leave_one_holder_and_no_blind_client() -> Result<()> {
    Lab::run(ControlPlaneVipFixture::lab_options(), async |lab| {
        let mut fixture = ControlPlaneVipFixture::new(&lab, &[Contender::Bellwether]).await?;
        fixture.start_programs()?;

        // Both addresses are held before etcd and the API servers exist.
        let holder = fixture.wait_for_holder().await?;
        lab.wait_for_holders(&API_IPV6.to_string(), Some("eth0"), &[&holder], WAIT_TIMEOUT)
            .await?;

        fixture.start_control_plane().await?;
        for failure in [
            Failure::CableCut,
            Failure::ServerKilled,
            Failure::ServerHangs,
            Failure::ServerShutsDown,
            Failure::ProgramStopped,
            Failure::EtcdPause(OUTAGE_TIME),
            Failure::Partition(OUTAGE_TIME),
        ] {
            check_failure(&mut fixture, failure).await.context(failure)?;
        }
        Ok(())
    })
}

#[test]
fn static_pod_provides_address_for_its_own_kubelet() -> Result<()> {
    let options = LabOptions {
        nodes: 2,
        kubelets: true,
        ..ControlPlaneVipFixture::lab_options()
    };
    Lab::run(options, async |lab| {
        let mut fixture = ControlPlaneVipFixture::new(&lab, &[Contender::Bellwether]).await?;
        ensure!(lab.nodes_with_address(&API_IPV4.to_string(), None).await?.is_empty());

        fixture.start_static_pods().await?;
        fixture.wait_for_holder().await?;
        fixture.start_control_plane().await?;

        for node in lab.nodes() {
            let (node, pod) = (&node.name, format!("pod/purelb-api-address-{}", node.name));
            for object in [format!("node/{node}"), pod] {
                let command = [
                    "wait",
                    "-n",
                    "kube-system",
                    &object,
                    "--for=condition=Ready",
                    "--timeout=0",
                ];
                wait_until(&format!("{object} is ready"), VERY_LONG_TIMEOUT, || {
                    lab.kubectl(command)
                })
                .await?;
            }
        }

        // The Pod has the capabilities to wake clients, also those on its own node.
        check_failure(&mut fixture, Failure::ServerHangs).await
    })
}

/// Causes a failure on the holder, and checks its outcome.
async fn check_failure(fixture: &mut ControlPlaneVipFixture<'_>, failure: Failure) -> Result<()> {
    let outcome = fixture.measure(failure).await?.remove(0);
    println!("{failure}: {outcome:.1?}");
    ensure!(outcome.holders.len() == 1, "{outcome:?}");

    let mut max_blind_time = MAX_BLIND_TIME;
    match failure {
        Failure::EtcdPause(pause) => {
            ensure!(outcome.moved_after.is_none(), "the address moved: {outcome:?}");
            max_blind_time += pause;
        }
        Failure::Partition(_) => {
            ensure!(
                outcome.moved_after.is_some(),
                "the other side had no holder: {outcome:?}"
            );
            ensure!(outcome.duplicate_time < MAX_DUPLICATE_TIME, "{outcome:?}");
        }
        _ => ensure!(
            !outcome.holders.contains(&outcome.former_holder),
            "the address stayed: {outcome:?}"
        ),
    }

    ensure!(outcome.longest_blind_time() < max_blind_time, "{outcome:?}");
    Ok(())
}
