//! The options that all commands accept.

use std::path::PathBuf;

use crate::output::render::OutputFormat;

/// Options of all verbs.
#[derive(clap::Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub struct GlobalOptions {
    /// Namespace of the Services. Default: the context's namespace for a single Service, otherwise all namespaces
    #[arg(short, long, global = true, value_name = "NAMESPACE")]
    pub namespace: Option<String>,
    /// List Services in all namespaces
    #[arg(short = 'A', long, global = true)]
    pub all_namespaces: bool,
    /// User or ServiceAccount to impersonate
    #[arg(long = "as", global = true, value_name = "USER")]
    pub as_user: Option<String>,
    /// Group to impersonate. Can be repeated
    #[arg(long, global = true, value_name = "GROUP")]
    pub as_group: Vec<String>,
    /// The kubeconfig context to use
    #[arg(long, global = true, value_name = "CONTEXT")]
    pub context: Option<String>,
    /// Path to the kubeconfig file. Default: KUBECONFIG or ~/.kube/config
    #[arg(long, global = true, value_name = "FILE")]
    pub kubeconfig: Option<PathBuf>,
    /// Namespace where the load balancer is installed. Default: detected automatically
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
