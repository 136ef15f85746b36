//! Entry point of the plugin.
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "see the library")]

use std::process::ExitCode;

use clap::Parser;
use kubectl_purelb::cli::Cli;
use kubectl_purelb::dispatch;
use kubectl_purelb::output::render;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let cli = Cli::parse();
    match Box::pin(dispatch::run_command(cli)).await {
        Ok(outcome) => ExitCode::from(outcome.exit_code()),
        Err(error) => {
            render::print_stderr(format!("kubectl purelb: {}", render::describe_error(&error)));
            ExitCode::from(2)
        }
    }
}
