//! Subcommands and options of the command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use ipnet::IpNet;

use crate::commands::{pools, vips};
pub use crate::input::global_options::GlobalOptions;
use crate::migrate::import::SourceBalancer;

const EXAMPLES: &str = "\
Examples:
  kubectl purelb status                 Is everything working?
  kubectl purelb explain web -n shop    Why can't I reach this Service?
  kubectl purelb check                  What is wrong, and how do I fix it?
  kubectl purelb check -f manifests/    Would these manifests cause a problem?
  kubectl purelb ui --open              Show it all in a browser

Exit codes:
  0  No error was found. Failed connections and warnings don't count
  1  An error was found
  2  The cluster could not be read, or the command is wrong";

/// Inspect load balancer VIPs, find problems, and explain how to fix them.
#[derive(Debug, Parser)]
#[command(name = "kubectl-purelb", bin_name = "kubectl purelb", version)]
#[command(after_help = EXAMPLES, arg_required_else_help = true, max_term_width = 100)]
pub struct Cli {
    /// Options of all verbs.
    #[command(flatten)]
    pub options: GlobalOptions,
    /// The verb.
    #[command(subcommand)]
    pub command: Command,
}

/// The subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Subcommands that report on one snapshot of the cluster.
    #[command(flatten)]
    Show(ShowCommand),
    /// Move all VIPs off a node
    ///
    /// Sets the label node.kubernetes.io/exclude-from-external-load-balancers and waits.
    Drain {
        /// Node name or name prefix
        node: String,
        /// Drain even if some Services would stop responding
        #[arg(long)]
        force: bool,
        /// How long to wait
        #[arg(long, default_value = "1m", value_parser = parse_duration)]
        timeout: Duration,
    },
    /// Allow a drained node to announce VIPs again
    Undrain {
        /// Node name or name prefix
        node: String,
    },
    /// Convert another load balancer's configuration to manifests
    ///
    /// Reads MetalLB, kube-vip, Cilium, K3s servicelb and PureLB's BGP settings. Does not modify the cluster.
    Import(ImportArgs),
    /// Move Services from another load balancer to this one
    ///
    /// Moves them one by one, and measures how long each address is unreachable.
    Move(MoveArgs),
    /// Show a dashboard in the terminal
    #[command(visible_alias = "dashboard")]
    Top {
        /// Time between refreshes
        #[arg(long, default_value = "1s", value_parser = parse_duration)]
        interval: Duration,
    },
    /// Serve a read-only web dashboard on 127.0.0.1
    ///
    /// Access requires the printed URL.
    Ui {
        /// Port to listen on; 0 picks a free port
        #[arg(long, default_value_t = 8479)]
        port: u16,
        /// Open the page in this machine's browser
        #[arg(long)]
        open: bool,
    },
    /// Show the logs of all components, sorted by time
    Logs(LogsArgs),
    /// Collect an archive for a bug report
    ///
    /// It has objects, events, component state and logs, but no Secrets.
    Report {
        /// Output file. Default: purelb-report-TIME.tar.gz in the current directory; - for standard output
        file: Option<PathBuf>,
    },
    /// Print a shell completion script
    ///
    /// For example: `source <(kubectl-purelb completion bash)`
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

/// Subcommands that report on one snapshot of the cluster.
#[derive(Debug, Subcommand)]
pub enum ShowCommand {
    /// Summarise the cluster in a few lines
    Status {
        /// Wait until there are no problems, for up to two minutes or the given time (--wait=30s)
        #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "2m")]
        #[arg(value_parser = parse_duration)]
        wait: Option<Duration>,
        /// Show one line for each cluster in the kubeconfig
        #[arg(long, conflicts_with_all = ["wait", "context"])]
        all_contexts: bool,
        /// How long to wait for each cluster
        #[arg(long, default_value = "10s", value_parser = parse_duration, requires = "all_contexts")]
        timeout: Duration,
    },
    /// Say whether a Service works, and what to check next
    ///
    /// Use -o wide to see how its node was chosen.
    #[command(visible_aliases = ["describe", "inspect"])]
    Explain {
        /// SERVICE, NAMESPACE/SERVICE or an address
        #[arg(value_name = "SERVICE")]
        what: String,
        /// The Service's name, if the first argument is svc
        name: Option<String>,
    },
    /// Find problems and suggest fixes
    #[command(visible_alias = "validate")]
    Check {
        /// Also exit with status 1 for warnings
        #[arg(long)]
        strict: bool,
        /// Check the manifests in this file or directory as if they were applied; - reads standard input. Does not
        /// modify the cluster
        #[arg(short, long = "filename", value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Run the checks for an installation or an upgrade
        #[arg(long, conflicts_with = "files")]
        pre: bool,
        /// Also connect to every VIP, from a Pod and from a node. Creates two Jobs and deletes them
        #[arg(long, conflicts_with_all = ["files", "pre", "watch"])]
        traffic: bool,
        /// Explain a code, such as PLB404: its cause, how to check it, how to fix it
        #[arg(long, value_name = "CODE", conflicts_with_all = ["files", "pre"])]
        explain: Option<String>,
    },
    /// List VIPs and pending Services
    #[command(visible_alias = "services")]
    Vips(vips::VipFilter),
    /// Show the usage of each ServiceGroup
    Pools(pools::PoolsArgs),
    /// Show each node's VIPs and problems
    #[command(visible_alias = "election")]
    Nodes {
        /// Only nodes whose name begins with this prefix
        #[arg(long)]
        node: Option<String>,
        /// Exit with status 1 if a listed node has a problem
        #[arg(long)]
        check: bool,
        /// Show which nodes would take over if this node failed. Does not modify the cluster
        #[arg(long, value_name = "NODE")]
        simulate_drain: Option<String>,
    },
    /// List the node IPs and VIPs on each node's interfaces
    Ip {
        /// Only this node or this address
        what: Option<String>,
    },
    /// List events and VIP moves, sorted by time
    Events {
        /// Only events for this SERVICE, NAMESPACE/SERVICE or address
        what: Option<String>,
        /// Only events newer than this duration, such as 10m
        #[arg(long, value_parser = parse_duration)]
        since: Option<Duration>,
    },
    /// Show which Services and nodes have had each address
    History {
        /// Only entries for this address, SERVICE or NAMESPACE/SERVICE
        what: Option<String>,
        /// Only entries newer than this duration, such as 30d
        #[arg(long, value_parser = parse_duration)]
        since: Option<Duration>,
    },
    /// Print commands that pin the current VIPs as static IPs
    ///
    /// A rebuilt cluster then assigns them again.
    Pin {
        /// Print the ServiceGroups with a reservation for each Service instead, ready to commit
        #[arg(long)]
        reservations: bool,
    },
    /// Show BGP sessions, and routes that are not advertised
    Bgp {
        /// Only nodes whose name begins with this prefix
        #[arg(long, global = true)]
        node: Option<String>,
        /// Exit with status 1 if a session is down or a route is not advertised
        #[arg(long, global = true)]
        check: bool,
        /// Sessions or routes
        #[command(subcommand)]
        what: Option<BgpCommand>,
    },
    /// Print the plugin, load balancer and Kubernetes versions
    Version,
}

/// Options of `import`.
#[derive(Args, Clone, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "flags of the command line")]
pub struct ImportArgs {
    /// Only these load balancers
    #[arg(value_enum)]
    pub from: Vec<SourceBalancer>,
    /// Read objects from a file or directory instead of the cluster; - reads standard input
    #[arg(short, long = "filename", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Node subnet, which other load balancers' configurations do not include. Can be repeated
    #[arg(long = "subnet", value_name = "CIDR")]
    pub subnets: Vec<IpNet>,
    /// Do not pin Services to their current addresses. Few need a pin, unless allocator.foreignAnnotations is false
    #[arg(long)]
    pub no_pin: bool,
    /// Leave the Services out of the comments: `kubectl purelb move` moves them one by one
    #[arg(long)]
    pub without_services: bool,
    /// Print only the commands that annotate the Services, as a shell script
    #[arg(long, conflicts_with_all = ["dry_run", "values", "without_services"])]
    pub commands: bool,
    /// Show a diff against the cluster
    #[arg(long, value_enum, require_equals = true)]
    pub dry_run: Option<DryRunMode>,
    /// Print only the BGP sessions, as chart values (helm --values)
    #[arg(long, conflicts_with = "dry_run")]
    pub values: bool,
}

/// Options of `move`.
#[derive(Args, Clone, Debug)]
pub struct MoveArgs {
    /// Only these Services, each as SERVICE or NAMESPACE/SERVICE, and those that share their addresses. Default: all
    /// Services whose address is in a ServiceGroup
    pub services: Vec<String>,
    /// Only print what would be done
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation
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
    /// Stream new log lines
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
    /// Show each node's BGP sessions
    Sessions,
    /// Show routed VIPs that a node's routing daemon does not advertise
    #[command(visible_alias = "dataplane")]
    Routes,
}

/// Parses a duration such as `90`, `30s`, `2m` or `1h`.
fn parse_duration(text: &str) -> Result<Duration, String> {
    let duration = crds::duration::parse_seconds_or_duration(text);
    duration.ok_or_else(|| format!("invalid duration {text:?}: write a number and a unit, such as 2m"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn cli_accepts_purelb_commands() {
        Cli::command().debug_assert();
        // These commands and options of PureLB's plugin must keep working.
        for line in [
            "status",
            "pools --service-group default --show-services",
            "services --pool default --node w11 --ip 10.0.0.1 --problems -o json",
            "election --check --node w11 --simulate-drain w11",
            "bgp sessions --check --node w11",
            "bgp dataplane --check --node w11",
            "inspect shop/web",
            "describe svc web",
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
    fn help_fits_80_columns_and_leads_with_diagnosis() {
        let error = Cli::command().term_width(80).try_get_matches_from(["kubectl-purelb"]);
        let help = error.unwrap_err().to_string();
        assert!(help.lines().all(|line| line.chars().count() <= 80), "{help}");
        assert!(help.contains("Examples:"), "{help}");

        let commands = help.lines().skip_while(|line| *line != "Commands:").skip(1);
        let names = commands.filter_map(|line| line.get(..12)?.split_whitespace().next());
        assert_eq!(
            names.take(3).collect::<Vec<_>>(),
            ["status", "explain", "check"],
            "{help}"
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
