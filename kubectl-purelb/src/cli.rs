//! Subcommands and options of the command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use ipnet::IpNet;

use crate::commands::{pools, vips};
use crate::import::SourceBalancer;
use crate::render::OutputFormat;

/// Show load-balancer addresses, find problems, and explain how to solve them.
///
/// Exit codes: 0 no problem, 1 a problem was found, 2 the cluster could not be read.
#[derive(Debug, Parser)]
#[command(name = "kubectl-purelb", bin_name = "kubectl purelb", version)]
pub struct Cli {
    /// Options of all verbs.
    #[command(flatten)]
    pub options: GlobalOptions,
    /// The verb.
    #[command(subcommand)]
    pub command: Command,
}

/// Options of all verbs.
#[derive(Args, Clone, Debug)]
pub struct GlobalOptions {
    /// Namespace of the Services. Default: the context's namespace for a single Service, otherwise all namespaces
    #[arg(short, long, global = true, value_name = "NAMESPACE")]
    pub namespace: Option<String>,
    /// Context of the kubeconfig
    #[arg(long, global = true, value_name = "CONTEXT")]
    pub context: Option<String>,
    /// Path of the kubeconfig. Default: KUBECONFIG or ~/.kube/config
    #[arg(long, global = true, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Namespace of the load balancer. Default: detected
    #[arg(long, global = true, value_name = "NAMESPACE")]
    pub install_namespace: Option<String>,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t)]
    pub output: OutputFormat,
    /// Refresh every two seconds
    #[arg(short, long, global = true)]
    pub watch: bool,
    /// Disable colours. They are also off if the output is not a terminal or `NO_COLOR` is set
    #[arg(long, global = true)]
    pub no_color: bool,
}

/// The verbs.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Verbs that show one reading of the cluster.
    #[command(flatten)]
    Show(ShowCommand),
    /// Move all addresses off a node: sets the label node.kubernetes.io/exclude-from-external-load-balancers and waits
    Drain {
        /// Name of the node, or a prefix of the name
        node: String,
        /// Drain even if some Services would stop responding
        #[arg(long)]
        force: bool,
        /// How long to wait
        #[arg(long, default_value = "1m", value_parser = parse_duration)]
        timeout: Duration,
    },
    /// Let a drained node announce addresses again
    Undrain {
        /// Name of the node, or a prefix of the name
        node: String,
    },
    /// Convert the configuration of MetalLB, kube-vip, Cilium, K3s' servicelb or PureLB's BGP to YAML for this load
    /// balancer. Changes nothing
    Import(ImportArgs),
    /// Move Services from another load balancer to this one, one by one, and measure how long each address is
    /// unreachable
    Move(MoveArgs),
    /// Full-screen dashboard: problems, addresses, pool usage, recent moves
    #[command(visible_alias = "dashboard")]
    Top {
        /// Time between refreshes
        #[arg(long, default_value = "1s", value_parser = parse_duration)]
        interval: Duration,
    },
    /// Serve a dashboard for the browser on 127.0.0.1. Only people with its URL can open it. Changes nothing
    Ui {
        /// The port; 0 selects a free one
        #[arg(long, default_value_t = 8479)]
        port: u16,
        /// Open the page in this machine's browser
        #[arg(long)]
        open: bool,
    },
    /// Show the logs of all programs, sorted by time
    Logs(LogsArgs),
    /// Write objects, events, program state and logs to an archive for a problem report. Secrets are left out
    Report {
        /// The file. Default: purelb-report-TIME.tar.gz in this directory; - for the standard output
        file: Option<PathBuf>,
    },
    /// Print a completion script: `source <(kubectl-purelb completion bash)`
    Completion {
        /// The shell
        shell: clap_complete::Shell,
    },
}

/// Verbs that show one reading of the cluster.
#[derive(Debug, Subcommand)]
pub enum ShowCommand {
    /// Summarise the cluster in a few lines
    Status {
        /// Wait until there is no problem: for two minutes, or for the given time (--wait=30s)
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "2m")]
        #[arg(value_parser = parse_duration)]
        wait: Option<Duration>,
        /// Show one line for each cluster of the kubeconfig
        #[arg(long, conflicts_with_all = ["wait", "context"])]
        all_contexts: bool,
        /// How long to wait for each cluster
        #[arg(long, default_value = "10s", value_parser = parse_duration, requires = "all_contexts")]
        timeout: Duration,
    },
    /// List addresses with their Services and nodes, and Services without an address
    #[command(visible_alias = "services")]
    Vips(vips::VipFilter),
    /// Show the usage of each ServiceGroup, and how many nodes can announce its addresses
    Pools(pools::PoolsArgs),
    /// Show the state of each node: interfaces, announced addresses, BGP sessions, problems
    #[command(visible_alias = "election")]
    Nodes {
        /// Only nodes whose name begins with this prefix
        #[arg(long)]
        node: Option<String>,
        /// Exit with 1 if a listed node has a problem
        #[arg(long)]
        check: bool,
        /// Show which nodes would take over if this node failed. Changes nothing
        #[arg(long, value_name = "NODE")]
        simulate_drain: Option<String>,
    },
    /// List the addresses on the nodes' interfaces: the nodes' own and those of Services
    Ip {
        /// Only this node or this address
        what: Option<String>,
    },
    /// Explain one Service or address: request, assigned addresses, announcing node, problems
    #[command(visible_alias = "inspect")]
    Explain {
        /// SERVICE, NAMESPACE/SERVICE or an address
        what: String,
    },
    /// Find problems and say how to solve them
    #[command(visible_alias = "validate")]
    Check {
        /// Exit with 1 for warnings, too
        #[arg(long)]
        strict: bool,
        /// Check what would be wrong if the objects of this file or directory were applied; - reads the standard input.
        /// Changes nothing
        #[arg(short, long = "filename", value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Check the cluster before an installation
        #[arg(long, conflicts_with = "files")]
        pre: bool,
        /// Also connect to every address, from a Pod and from a node. Creates two Jobs and deletes them
        #[arg(long, conflicts_with_all = ["files", "pre", "watch"])]
        traffic: bool,
        /// Explain a code, such as PLB404: its cause, how to check it, how to fix it
        #[arg(long, value_name = "CODE", conflicts_with_all = ["files", "pre"])]
        explain: Option<String>,
    },
    /// List events and address moves, sorted by time
    Events {
        /// Only events of this SERVICE, NAMESPACE/SERVICE or address
        what: Option<String>,
        /// Only events newer than this duration, such as 10m
        #[arg(long, value_parser = parse_duration)]
        since: Option<Duration>,
    },
    /// Show which Service had which address, and which node announced it, even after the events have expired
    History {
        /// Only entries of this address, SERVICE or NAMESPACE/SERVICE
        what: Option<String>,
        /// Only entries newer than this duration, such as 30d
        #[arg(long, value_parser = parse_duration)]
        since: Option<Duration>,
    },
    /// Print commands that write the Services' addresses into annotations, so that a rebuilt cluster assigns the same
    Pin {
        /// Include all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Show BGP sessions, and routes that are not advertised
    Bgp {
        /// Only nodes whose name begins with this prefix
        #[arg(long, global = true)]
        node: Option<String>,
        /// Exit with 1 if a session is down or a route is not advertised
        #[arg(long, global = true)]
        check: bool,
        /// Sessions or routes
        #[command(subcommand)]
        what: Option<BgpCommand>,
    },
    /// Print the versions of this plugin, the load balancer and Kubernetes
    Version,
}

/// Options of `import`.
#[derive(Args, Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "flags of the command line")]
pub struct ImportArgs {
    /// Only these load balancers
    #[arg(value_enum)]
    pub from: Vec<SourceBalancer>,
    /// Read objects from a file or directory instead of the cluster; - reads the standard input
    #[arg(short, long = "filename", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Subnet of the nodes, which the settings of other load balancers lack. Can be repeated
    #[arg(long = "subnet", value_name = "CIDR")]
    pub subnets: Vec<IpNet>,
    /// Do not write the Services' current addresses into annotations
    #[arg(long)]
    pub no_pin: bool,
    /// Leave the Services out of the comments: `kubectl purelb move` moves them one by one
    #[arg(long)]
    pub without_services: bool,
    /// Print only the commands that annotate the Services, as a shell script
    #[arg(long, conflicts_with_all = ["dry_run", "values", "without_services"])]
    pub commands: bool,
    /// Show the difference from the cluster
    #[arg(long, value_enum, require_equals = true)]
    pub dry_run: Option<DryRunMode>,
    /// Print only the BGP sessions, as values for the chart (helm --values)
    #[arg(long, conflicts_with = "dry_run")]
    pub values: bool,
}

/// Options of `move`.
#[derive(Args, Clone, Debug)]
pub struct MoveArgs {
    /// Only these Services, each as SERVICE or NAMESPACE/SERVICE. Default: all that have an address of a ServiceGroup
    pub services: Vec<String>,
    /// Only print what would be done
    #[arg(long)]
    pub dry_run: bool,
    /// Start without asking
    #[arg(short, long)]
    pub yes: bool,
    /// How long to wait for each Service
    #[arg(long, default_value = "1m", value_parser = parse_duration)]
    pub timeout: Duration,
}

/// Options of `logs`.
#[derive(Args, Clone, Debug)]
pub struct LogsArgs {
    /// Only lines about this SERVICE, NAMESPACE/SERVICE or address
    pub what: Option<String>,
    /// Wait for new lines
    #[arg(short, long)]
    pub follow: bool,
    /// Only lines newer than this duration, such as 10m
    #[arg(long, value_parser = parse_duration)]
    pub since: Option<Duration>,
}

/// Modes of `import --dry-run`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum DryRunMode {
    /// Show what would change
    Diff,
}

/// Reports of `bgp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Subcommand)]
pub enum BgpCommand {
    /// The sessions of each node's routing daemon
    Sessions,
    /// The routed addresses that a node's daemon does not advertise
    #[command(visible_alias = "dataplane")]
    Routes,
}

/// Reads `90`, `30s`, `2m` or `1h`.
fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = crds::duration::parse_seconds_or_duration(text);
    duration.ok_or_else(|| format!("invalid duration {text:?}: write a number and a unit, such as 2m"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::CommandFactory;

    #[test]
    fn cli_accepts_purelb_commands() {
        Cli::command().debug_assert();
        // Commands of PureLB's plugin, with their options.
        for line in [
            "status",
            "pools --service-group default --show-services",
            "services --pool default --node w11 --ip 10.0.0.1 --problems -o json",
            "election --check --node w11 --simulate-drain w11",
            "bgp sessions --check --node w11",
            "bgp dataplane --check --node w11",
            "inspect shop/web",
            "inspect web -n shop",
            "validate --strict",
            "ip",
            "ip w11",
            "dashboard --interval 5s",
            "version",
        ] {
            let args = ["kubectl-purelb"].into_iter().chain(line.split(' '));
            let parsed = Cli::try_parse_from(args);
            assert!(parsed.is_ok(), "{line}: {parsed:?}");
        }

        assert!(Cli::try_parse_from(["kubectl-purelb", "explain"]).is_err());
        for import in [
            &["import"][..],
            &["import", "metallb", "kube-vip"],
            &["import", "-f", "-", "--dry-run=diff"],
        ] {
            assert!(
                Cli::try_parse_from([&["kubectl-purelb"], import].concat()).is_ok(),
                "{import:?}"
            );
        }
        assert!(Cli::try_parse_from(["kubectl-purelb", "import", "openelb"]).is_err());

        let ui = Cli::try_parse_from(["kubectl-purelb", "ui"]).map(|cli| cli.command);
        assert!(
            matches!(
                ui,
                Ok(Command::Ui {
                    port: 8479,
                    open: false
                })
            ),
            "{ui:?}"
        );
    }

    #[test]
    fn durations_parse_with_units() {
        let wait =
            |argument: &str| match Cli::try_parse_from(["kubectl-purelb", "status", argument]).map(|cli| cli.command) {
                Ok(Command::Show(ShowCommand::Status { wait, .. })) => wait,
                other => panic!("{other:?}"),
            };

        assert_eq!(wait("--wait"), Some(Duration::from_mins(2)));
        assert_eq!(wait("--wait=90"), Some(Duration::from_secs(90)));
        assert_eq!(wait("--wait=1h"), Some(Duration::from_hours(1)));
        for invalid in ["", "x", "5 parsecs", "1w", "99999999999999999999d"] {
            assert!(parse_duration(invalid).is_err(), "{invalid}");
        }
    }
}
