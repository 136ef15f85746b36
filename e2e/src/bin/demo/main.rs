//! `make demo` and `make lab`: the product at work on a real cluster, for people to watch and to play with.
//!
//! The demo checks everything that it shows, and fails if a check fails. [`printer`] formats the output, [`tour`] has
//! the steps, [`failover_step`] the unplugged cable, [`connections`] direct server return, [`vips`] the Services,
//! and [`lab_shell`] the shell.

mod connections;
mod failover_step;
mod lab_shell;
mod printer;
mod tour;
mod vips;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use clap::builder::FalseyValueParser;
use e2e::{Lab, LabOptions, NodeNames};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::printer::DemoPrinter;

/// Shows Services of type LoadBalancer on a real three-node Kubernetes cluster in network namespaces, and a failover.
#[derive(Parser)]
struct Flags {
    /// Leave the cluster up until Ctrl-C, and print commands to play with it.
    #[arg(long, env = "KEEP", value_parser = FalseyValueParser::new())]
    keep: bool,
    /// No demo: a shell in a lab with the product installed. Leaving the shell ends the lab.
    #[arg(long)]
    shell: bool,
}

enum DemoOutcome {
    /// Normally, with the exit code of a shell that read its commands from a file.
    Finished(u8),
    /// By the signal with this number.
    Interrupted(u8),
}

fn main() -> ExitCode {
    let flags = Flags::parse();
    let mut screen = DemoPrinter::new();
    let outcome = if flags.shell {
        run_shell(&screen)
    } else {
        run_demo(flags.keep, &mut screen)
    };

    match outcome {
        Ok(DemoOutcome::Finished(code)) => ExitCode::from(code),
        Ok(DemoOutcome::Interrupted(signal_number)) => {
            screen.print_line("\nInterrupted: the cluster is gone.");
            ExitCode::from(128 + signal_number)
        }
        Err(error) => {
            screen.print_failure(&error);
            ExitCode::FAILURE
        }
    }
}

fn lab_options(name: &str, node_names: NodeNames) -> LabOptions {
    LabOptions {
        name: Some(name.to_owned()),
        node_names,
        dedicated_api_server: true,
        ..LabOptions::default()
    }
}

/// The whole tour, and with `keep` the wait for Ctrl-C.
fn run_demo(keep: bool, screen: &mut DemoPrinter) -> Result<DemoOutcome> {
    // Built where they are missing, which takes minutes and is no part of the show.
    e2e::kubernetes_dir()?;
    tour::print_intro(screen);

    Lab::run(lab_options("demo", NodeNames::Short), async |lab| {
        let mut signals = ShutdownSignals::new()?;
        if let Some(signal_number) = signals.run_until_signal(tour::run(&lab, screen)).await? {
            return Ok(DemoOutcome::Interrupted(signal_number));
        }

        if keep {
            lab_shell::print_hints(&lab, screen)?;
            signals.recv().await;
            screen.print_line("");
        }
        screen.print_line("The cluster is gone; nothing is left behind.");
        Ok(DemoOutcome::Finished(0))
    })
}

/// A lab with the product and a shell in it.
fn run_shell(screen: &DemoPrinter) -> Result<DemoOutcome> {
    e2e::kubernetes_dir()?;
    screen.print_line("A cluster of three nodes comes up, with allocator and node agents …");

    Lab::run(lab_options("shell", NodeNames::Walkthrough), async |lab| {
        let mut signals = ShutdownSignals::new()?;
        let mut code = 0;
        let session = async {
            let version = lab.client().apiserver_version().await?.git_version;
            screen.print_line(&format!("It runs Kubernetes {version}."));
            lab.install().await.context("installing")?;
            let _product = lab.start_product().await.context("starting the product")?;
            code = lab_shell::run_shell(&lab).await?;
            Ok(())
        };

        let interrupted_by = signals.run_until_signal(session).await?;
        screen.print_line("The lab is gone.");
        Ok(interrupted_by.map_or(DemoOutcome::Finished(code), DemoOutcome::Interrupted))
    })
}

/// The signals that ask for an end.
struct ShutdownSignals {
    interrupt: Signal,
    terminate: Signal,
    hang_up: Signal,
}

impl ShutdownSignals {
    fn new() -> Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hang_up: signal(SignalKind::hangup())?,
        })
    }

    /// Waits for a signal and returns its number.
    async fn recv(&mut self) -> u8 {
        tokio::select! {
            _ = self.interrupt.recv() => 2,
            _ = self.terminate.recv() => 15,
            _ = self.hang_up.recv() => 1,
        }
    }

    /// Runs `work` until it ends or a signal arrives. A failure at the time of a signal is attributed to the signal.
    async fn run_until_signal(&mut self, work: impl Future<Output = Result<()>>) -> Result<Option<u8>> {
        let outcome = tokio::select! {
            biased;
            signal_number = self.recv() => return Ok(Some(signal_number)),
            outcome = work => outcome,
        };
        let Err(error) = outcome else { return Ok(None) };
        match tokio::time::timeout(Duration::from_millis(100), self.recv()).await {
            Ok(signal_number) => Ok(Some(signal_number)),
            Err(_) => Err(error),
        }
    }
}
