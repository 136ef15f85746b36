//! Runs a command: reads the cluster, builds the report and prints it.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::CommandFactory;
use kube::Client;
use tokio::time::{Instant, sleep};

use crate::cli::{self, BgpCommand, Cli, Command, GlobalOptions, ShowCommand};
use crate::cluster::snapshot::{ClusterSnapshot, DEFAULT_NAMESPACE, parse_service_key};
use crate::cluster::snapshot_reader::SnapshotOptions;
use crate::cluster::{api_client, service_reader, snapshot_reader};
use crate::commands::check::manifests::CheckedManifests;
use crate::commands::check::traffic;
use crate::commands::{
    all_contexts, bgp, check, drain, events, explain, history, ip, logs, nodes, pools, status, support_bundle, version,
    vips,
};
use crate::dashboard::{top, ui};
use crate::input::files::InputFiles;
use crate::migrate::import::cluster_reader;
use crate::migrate::{executor, import, import_report, pin, plan};
use crate::output::render::{
    OutputFormat, Report, TextStyle, describe_error, pluralize, print_stderr, print_stdout, render_as, text_if,
};
use crate::platform::{enable_escape_sequences, terminal_width};
use crate::view::ClusterView;

/// Refresh interval of `--watch` and `--wait`.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// Result of a command, which decides the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandOutcome {
    Healthy = 0,
    ProblemsFound = 1,
    /// A cluster could not be read.
    Unreachable = 2,
}

impl CommandOutcome {
    pub const fn exit_code(self) -> u8 {
        self as u8
    }

    const fn from_health(is_healthy: bool) -> Self {
        if is_healthy { Self::Healthy } else { Self::ProblemsFound }
    }
}

/// A connection to the cluster that the command-line options select.
struct ClusterConnection<'a> {
    global: &'a GlobalOptions,
    client: Client,
    /// The namespace to use when a Service is named without one.
    namespace: String,
}

impl<'a> ClusterConnection<'a> {
    fn open(global: &'a GlobalOptions) -> Result<Self> {
        let (client, namespace) = api_client::connect(global)?;
        Ok(Self {
            global,
            client,
            namespace: global.namespace.clone().unwrap_or(namespace),
        })
    }

    async fn read_snapshot(&self, extras: SnapshotOptions) -> Result<ClusterSnapshot> {
        let install_namespace = self.global.install_namespace.as_deref();
        Box::pin(snapshot_reader::read_snapshot(&self.client, install_namespace, extras)).await
    }

    /// Settings of the dashboards.
    fn dashboard_options(&self, port: u16, interval: Duration) -> ui::DashboardOptions {
        ui::DashboardOptions {
            install_namespace: self.global.install_namespace.clone(),
            namespace: self.namespace.clone(),
            cluster_name: api_client::context_name(self.global),
            port,
            refresh_interval: interval,
        }
    }
}

/// Renders a report in the output format that the options select.
fn render_report(global: &GlobalOptions, report: &impl Report) -> Result<String> {
    let wants_color = !global.no_color && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let style = TextStyle {
        has_colors: wants_color && enable_escape_sequences(),
        is_wide: global.output == OutputFormat::Wide,
        terminal_width: terminal_width(),
    };
    render_as(report, global.output, style)
}

/// Prints a command's last report, and returns the command's outcome.
fn finish_with_report(global: &GlobalOptions, report: &impl Report, is_healthy: bool) -> Result<CommandOutcome> {
    print_stdout(&render_report(global, report)?)?;
    Ok(CommandOutcome::from_health(is_healthy))
}

/// Runs a command. An error means that the cluster could not be read or that the arguments are wrong.
pub async fn run_command(cli: Cli) -> Result<CommandOutcome> {
    let global = &cli.options;
    let session = || ClusterConnection::open(global);

    match cli.command {
        Command::Show(command) => Box::pin(run_show(global, command)).await,
        Command::Completion { shell } => {
            let mut text = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "kubectl-purelb", &mut text);
            print_stdout(&String::from_utf8_lossy(&text))?;
            Ok(CommandOutcome::Healthy)
        }
        Command::Import(options) => Box::pin(run_import(global, &options)).await,
        Command::Drain { node, force, timeout } => Box::pin(run_drain(&session()?, &node, force, timeout)).await,
        Command::Undrain { node } => Box::pin(run_undrain(&session()?, &node)).await,
        Command::Move(options) => Box::pin(run_move(&session()?, &options)).await,
        Command::Ui { port, open } => {
            let session = session()?;
            let options = session.dashboard_options(port, REFRESH_INTERVAL);
            Box::pin(run_ui(session.client, options, open)).await
        }
        Command::Top { interval } => {
            let session = session()?;
            let options = session.dashboard_options(0, interval);
            Box::pin(top::run_top(session.client, options)).await?;
            Ok(CommandOutcome::Healthy)
        }
        Command::Logs(options) => Box::pin(run_logs(&session()?, options)).await,
        Command::Report { file } => Box::pin(run_support_bundle(&session()?, file.as_deref())).await,
    }
}

/// Reads the cluster and prints a command's report, repeatedly with `--watch`.
async fn run_show(global: &GlobalOptions, mut command: ShowCommand) -> Result<CommandOutcome> {
    if let ShowCommand::Explain { what, name: Some(name) } = &mut command {
        let is_service = ["svc", "service", "services"].contains(&what.to_lowercase().as_str());
        ensure!(is_service, "explain takes one Service or address: explain [svc] NAME");
        what.clone_from(name);
    }
    match command {
        ShowCommand::Check {
            explain: Some(code), ..
        } => {
            let explanation = check::explain_code(&code);
            let report = explanation.with_context(|| format!("unknown code {code}: see docs/codes.md"))?;
            return finish_with_report(global, &report, true);
        }
        ShowCommand::Status {
            all_contexts: true,
            timeout,
            ..
        } => return run_status_all_contexts(global, timeout).await,
        _ => {}
    }

    let session = ClusterConnection::open(global)?;
    if let ShowCommand::Status {
        wait: Some(timeout), ..
    } = command
    {
        return Box::pin(wait_until_settled(&session, timeout)).await;
    }

    if let ShowCommand::Check { files, strict, .. } = &command
        && !files.is_empty()
    {
        return Box::pin(run_check_files(&session, files, *strict, read_options_for(&command))).await;
    }

    loop {
        let mut cluster = session.read_snapshot(read_options_for(&command)).await;
        if let ShowCommand::Explain { what, .. } = &command {
            let read = service_reader::complete_snapshot(&session.client, cluster, what, &session.namespace);
            cluster = Box::pin(read).await;
        }
        let cluster = cluster?;
        if let ShowCommand::Check {
            traffic: true, strict, ..
        } = command
            && cluster.has_crds
        {
            let view = ClusterView::new(&cluster);
            let report = check::check_cluster(&view);
            let report = report.with_traffic(traffic::check_traffic(&session.client, &view).await);
            return finish_with_report(global, &report, report.is_healthy(strict));
        }

        let (text, outcome) = render_show_command(global, &command, &cluster, &session.namespace)?;
        if !print_and_wait(global, &text).await? {
            return Ok(outcome);
        }
    }
}

/// Checks files against the cluster. If the user may not read the cluster, the files are checked on their own.
async fn run_check_files(
    session: &ClusterConnection<'_>,
    files: &[PathBuf],
    is_strict: bool,
    extras: SnapshotOptions,
) -> Result<CommandOutcome> {
    let (global, namespace) = (session.global, &session.namespace);
    loop {
        let manifests = CheckedManifests::from_documents(&InputFiles::from_paths(files)?);
        let report = match session.read_snapshot(extras).await {
            Err(error) if api_client::is_forbidden_listing(&error) => {
                let install_namespace = global.install_namespace.as_deref().unwrap_or(DEFAULT_NAMESPACE);
                check::check_manifests_alone(&manifests, namespace, install_namespace)
            }
            cluster => check::check_manifests(&ClusterView::new(&cluster?), &manifests, namespace),
        };
        if !print_and_wait(global, &render_report(global, &report)?).await? {
            return Ok(CommandOutcome::from_health(report.is_healthy(is_strict)));
        }
    }
}

/// Prints a report, and returns whether `--watch` continues.
async fn print_and_wait(global: &GlobalOptions, text: &str) -> Result<bool> {
    if !global.watch {
        print_stdout(text)?;
        return Ok(false);
    }

    let is_screen = global.output.is_table() && enable_escape_sequences();
    // Clear the screen and move the cursor to the upper left.
    let clear = if is_screen { "\u{1b}[H\u{1b}[2J" } else { "" };
    print_stdout(&format!("{clear}{text}"))?;
    tokio::select! {
        () = sleep(REFRESH_INTERVAL) => Ok(true),
        _ = tokio::signal::ctrl_c() => Ok(false),
    }
}

async fn run_status_all_contexts(global: &GlobalOptions, timeout: Duration) -> Result<CommandOutcome> {
    loop {
        let snapshots = snapshot_reader::read_all_contexts(global, timeout).await?;
        let clusters = all_contexts::summarize_clusters(&snapshots);
        if !print_and_wait(global, &render_report(global, &clusters)?).await? {
            let all_healthy = clusters.all_healthy();
            return Ok(all_healthy.map_or(CommandOutcome::Unreachable, CommandOutcome::from_health));
        }
    }
}

const fn read_options_for(command: &ShowCommand) -> SnapshotOptions {
    SnapshotOptions {
        events: matches!(command, ShowCommand::Events { .. }),
        history: matches!(command, ShowCommand::History { .. }),
        foreign_balancers: matches!(
            command,
            ShowCommand::Check { .. } | ShowCommand::Status { .. } | ShowCommand::Explain { .. }
        ),
        network_policies: matches!(command, ShowCommand::Check { .. } | ShowCommand::Explain { .. }),
        purelb_additions: matches!(command, ShowCommand::Check { pre: true, .. }),
        leftovers: matches!(command, ShowCommand::Check { pre: false, .. }),
        program_states: matches!(
            command,
            ShowCommand::Events { .. } | ShowCommand::Explain { .. } | ShowCommand::Nodes { .. } | ShowCommand::Vips(_)
        ),
        reachable_states: matches!(
            command,
            ShowCommand::Check { pre: false, .. }
                | ShowCommand::Status { .. }
                | ShowCommand::Bgp {
                    what: None | Some(BgpCommand::Sessions),
                    ..
                }
        ),
    }
}

/// Renders a command's report, and returns it with the command's outcome.
fn render_show_command(
    global: &GlobalOptions,
    command: &ShowCommand,
    cluster: &ClusterSnapshot,
    namespace: &str,
) -> Result<(String, CommandOutcome)> {
    let view = ClusterView::new(cluster);
    if !cluster.has_crds && !matches!(command, ShowCommand::Check { .. } | ShowCommand::Version) {
        bail!(
            "the API server has no ServiceGroups, so nothing is installed. kubectl purelb check --pre checks the \
             cluster for an installation"
        );
    }

    let (text, is_healthy) = match command {
        ShowCommand::Status { .. } => {
            let status = status::summarize_cluster(&view);
            (render_report(global, &status)?, status.is_healthy())
        }
        ShowCommand::Vips(filter) => {
            let filter = vips::VipFilter {
                namespace: global.namespace.clone().filter(|_| !global.all_namespaces),
                ..filter.clone()
            };
            (render_report(global, &vips::list_vips(&view, &filter))?, true)
        }
        ShowCommand::Pools(options) => (render_report(global, &pools::list_pools(&view, options))?, true),
        ShowCommand::Nodes {
            node,
            check,
            simulate_drain,
        } => {
            let nodes = nodes::list_nodes(&view, node.as_deref(), simulate_drain.as_deref())?;
            (render_report(global, &nodes)?, !check || nodes.is_healthy())
        }
        ShowCommand::Ip { what } => {
            let addresses = ip::list_addresses(&view, what.as_deref())?;
            (render_report(global, &addresses)?, true)
        }
        ShowCommand::Explain { what, .. } => {
            let explanations = explain::explain_target(&view, what, namespace)?;
            (render_report(global, &explanations)?, explanations.is_healthy())
        }
        ShowCommand::Check { strict, pre, .. } => {
            let report = if *pre {
                check::check_before_install(&view)
            } else {
                check::check_cluster(&view)
            };
            (render_report(global, &report)?, report.is_healthy(*strict))
        }
        ShowCommand::Events { what, since } => {
            let events = events::list_events(&view, what.as_deref(), namespace, since.map(to_seconds));
            (render_report(global, &events)?, true)
        }
        ShowCommand::History { what, since } => {
            let history = history::list_history(&view, what.as_deref(), namespace, since.map(to_seconds));
            (render_report(global, &history)?, true)
        }
        ShowCommand::Pin { reservations: true } => {
            let groups = pin::list_reservations(&view, (!global.all_namespaces).then_some(namespace));
            if !std::io::stdout().is_terminal() {
                groups.remarks.iter().for_each(print_stderr);
            }
            (render_report(global, &groups)?, true)
        }
        ShowCommand::Pin { reservations: false } => {
            let namespace = (!global.all_namespaces).then_some(namespace);
            let pins = pin::list_pins(&view, namespace);
            // The script contains the remarks as comments, but nobody sees those if it is piped to a shell. So print
            // the remarks to standard error too.
            if !std::io::stdout().is_terminal() {
                pins.remarks.iter().for_each(print_stderr);
            }
            (render_report(global, &pins)?, true)
        }
        ShowCommand::Bgp {
            node,
            check,
            what: Some(BgpCommand::Routes),
        } => {
            let routes = bgp::list_routes(&view, node.as_deref());
            (render_report(global, &routes)?, !check || routes.is_healthy())
        }
        ShowCommand::Bgp { node, check, .. } => {
            let sessions = bgp::list_sessions(&view, node.as_deref());
            (render_report(global, &sessions)?, !check || sessions.is_healthy())
        }
        ShowCommand::Version => (render_report(global, &version::collect_versions(&view))?, true),
    };
    Ok((text, CommandOutcome::from_health(is_healthy)))
}

fn to_seconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_secs()).unwrap_or(i64::MAX)
}

/// Reads objects of other load balancers, from files or from the cluster, and prints their conversion.
async fn run_import(global: &GlobalOptions, options: &cli::ImportArgs) -> Result<CommandOutcome> {
    let files = (!options.files.is_empty()).then(|| InputFiles::from_paths(&options.files));
    let files = files.transpose()?;

    // Converting files doesn't need a cluster, unless a diff is requested.
    let sources = if files.is_some() && options.dry_run.is_none() {
        cluster_reader::FetchedObjects {
            namespace: DEFAULT_NAMESPACE.to_owned(),
            ..cluster_reader::FetchedObjects::default()
        }
    } else {
        let session = ClusterConnection::open(global)?;
        Box::pin(cluster_reader::fetch_import_objects(&session.client)).await?
    };
    for failed in &sources.failed_reads {
        print_stderr(format!("? not checked: {failed}"));
    }

    let import_options = import::ImportOptions {
        balancers: options.from.clone(),
        namespace: global.install_namespace.clone().unwrap_or(sources.namespace),
        subnets: options.subnets.clone(),
        skips_pinning: options.no_pin,
    };
    let is_from_files = files.is_some();
    let mut conversion = match files {
        Some(files) => import::import_files(files, &import_options),
        None => import::import_objects(&sources.objects, &import_options),
    };
    if options.without_services {
        conversion.services.clear();
    }

    let report = import_report::build_report(&conversion);
    if report.is_empty() {
        let hint = " in the files. Objects need apiVersion and kind; render charts first";
        let hint = text_if(is_from_files, hint);
        bail!("found nothing to import from MetalLB, kube-vip, Cilium LB-IPAM, K3s servicelb or PureLB BGP{hint}");
    }
    for remark in &conversion.remarks {
        print_stderr(remark);
    }

    let text = if options.dry_run.is_some() {
        render_report(global, &import_report::diff_with_cluster(&report, &sources.objects))?
    } else if options.commands {
        report.annotate_script()
    } else if options.values {
        let values = report.chart_values();
        values.context("found no BGP session that can be converted to chart values")?
    } else {
        render_report(global, &report)?
    };
    print_stdout(&text)?;

    if options.values && conversion.groups.iter().any(|group| group.spec.routes.is_some()) {
        print_stderr(
            "The values contain only the sessions. For route attributes, apply the ServiceGroups that import prints \
             without --values",
        );
    }
    if let Some(hint) = report.services_hint().filter(|_| !options.commands) {
        print_stderr(hint);
    }
    if let Some(failure) = &conversion.failure {
        print_stderr(format!("The result is incomplete. The first cause: {failure}"));
    }
    Ok(CommandOutcome::from_health(conversion.failure.is_none()))
}

/// Moves Services from another load balancer to this one.
async fn run_move(session: &ClusterConnection<'_>, options: &cli::MoveArgs) -> Result<CommandOutcome> {
    let client = &session.client;
    if !options.dry_run {
        for key in executor::resume_interrupted(client).await? {
            print_stderr(format!("{key}: finished the move that an earlier call had started"));
        }
    }

    let sources = Box::pin(cluster_reader::fetch_import_objects(client)).await?;
    let extras = SnapshotOptions {
        foreign_balancers: true,
        ..SnapshotOptions::default()
    };
    let cluster = session.read_snapshot(extras).await?;
    let view = ClusterView::new(&cluster);
    if !cluster.leader_lease().is_some_and(|lease| lease.is_valid) {
        bail!("no allocator is active, so no Service can be taken over. kubectl purelb check says why");
    }

    let find_key = |name: &String| {
        let key = parse_service_key(name, &session.namespace);
        ensure!(cluster.find_service(&key).is_some(), "there is no Service {key}");
        Ok(key)
    };
    let selected = options.services.iter().map(find_key).collect::<Result<_>>()?;
    let plan = plan::plan_migration(&view, &sources.objects, &selected);

    for line in plan.describe().lines() {
        print_stderr(line);
    }
    if plan.steps.is_empty() || options.dry_run {
        print_stderr(format!("{} to do", pluralize(plan.steps.len(), "step")));
        return Ok(CommandOutcome::from_health(plan.is_safe()));
    }

    if !options.yes && !confirm_move()? {
        print_stderr("nothing was changed");
        return Ok(CommandOutcome::Healthy);
    }

    let mut moves = executor::execute_plan(client, &plan, options.timeout, session.global.output).await;
    if moves.problem.is_none() {
        moves.problem = match session.read_snapshot(SnapshotOptions::default()).await {
            Ok(cluster) => plan::find_unheld_vip(&ClusterView::new(&cluster), &moves.moved),
            Err(error) => Some(format!("the result can't be checked: {}", describe_error(&error))),
        };
    }
    finish_with_report(session.global, &moves, moves.problem.is_none())
}

fn confirm_move() -> Result<bool> {
    if !std::io::stdin().is_terminal() {
        bail!("standard input is not a terminal: pass --yes to confirm");
    }
    print_stderr("Start? Ctrl-C stops after the current Service; the same command continues. [y/N]");
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

/// Drains a node, and waits until it has no VIPs.
async fn run_drain(
    session: &ClusterConnection<'_>,
    name: &str,
    force: bool,
    timeout: Duration,
) -> Result<CommandOutcome> {
    let cluster = session.read_snapshot(SnapshotOptions::default()).await?;
    let view = ClusterView::new(&cluster);
    let node = nodes::find_node(&view, name)?.to_owned();
    drain::ensure_drainable(&view, &node)?;

    // These come first, because the refusal below advises an eviction.
    for risk in view.eviction_risks(&node) {
        print_stderr(format!("warning: don't evict the Pods of {node} yet: {risk}"));
    }
    if let Some(outage) = drain::predict_outage(&view, &node)? {
        ensure!(
            force,
            "nothing was changed, because {outage}. --force drains {node} anyway"
        );
        print_stderr(format!("warning: {outage}"));
    }

    if let Some(warning) = drain::broken_connections_warning(&view, &node) {
        print_stderr(warning);
    }
    for warning in drain::new_connection_warnings(&view, &node) {
        print_stderr(warning);
    }

    let vips_before = drain::announced_count(&view, &node).unwrap_or_default();
    let started = Instant::now();
    drain::set_exclude_label(&session.client, &node, true).await?;

    loop {
        let cluster = session.read_snapshot(SnapshotOptions::default()).await?;
        let view = ClusterView::new(&cluster);
        let vips_left = drain::announced_count(&view, &node).unwrap_or_default();
        let drained = drain::DrainReport::new(&node, true, (vips_before, vips_left), started.elapsed())
            .with_copies(drain::copied_vips(&view, &node));
        if drained.is_complete() || started.elapsed() >= timeout {
            return finish_with_report(session.global, &drained, drained.is_complete());
        }
        sleep(REFRESH_INTERVAL / 8).await;
    }
}

async fn run_undrain(session: &ClusterConnection<'_>, name: &str) -> Result<CommandOutcome> {
    let cluster = session.read_snapshot(SnapshotOptions::default()).await?;
    let view = ClusterView::new(&cluster);
    let node = nodes::find_node(&view, name)?;
    drain::set_exclude_label(&session.client, node, false).await?;
    let drained = drain::DrainReport::new(node, false, (0, 0), Duration::ZERO);
    finish_with_report(session.global, &drained, true)
}

async fn run_logs(session: &ClusterConnection<'_>, options: cli::LogsArgs) -> Result<CommandOutcome> {
    let cluster = session.read_snapshot(SnapshotOptions::default()).await?;
    let options = logs::LogOptions {
        terms: match &options.what {
            Some(target) => logs::search_terms(&ClusterView::new(&cluster), target, &session.namespace)?,
            None => Vec::new(),
        },
        follow: options.follow,
        since: options.since,
    };

    for failure in Box::pin(logs::print_logs(&session.client, &cluster.pods, &options)).await? {
        print_stderr(format!("? not checked: {failure}"));
    }
    Ok(CommandOutcome::Healthy)
}

/// Writes a cluster's objects, state and logs into an archive.
async fn run_support_bundle(session: &ClusterConnection<'_>, file: Option<&Path>) -> Result<CommandOutcome> {
    let extras = SnapshotOptions {
        events: true,
        history: true,
        foreign_balancers: true,
        network_policies: true,
        program_states: true,
        ..SnapshotOptions::default()
    };
    let cluster = session.read_snapshot(extras).await?;
    let mut files = support_bundle::collect_files(&ClusterView::new(&cluster), &session.namespace)?;
    files.extend(support_bundle::collect_logs(&session.client, &cluster.pods).await);

    let name = format!("purelb-report-{}", cluster.now.strftime("%Y%m%dT%H%M%SZ"));
    let seconds = u64::try_from(cluster.now.as_second()).unwrap_or_default();
    if file.is_some_and(|file| file.as_os_str() == "-") {
        support_bundle::write_archive(&files, &name, seconds, std::io::stdout().lock())?;
        return Ok(CommandOutcome::Healthy);
    }

    let path = file.map_or_else(|| PathBuf::from(format!("{name}.tar.gz")), Path::to_owned);
    support_bundle::write_archive(&files, &name, seconds, support_bundle::create_archive_file(&path)?)?;
    print_stdout(&format!("{}\n", path.display()))?;
    print_stderr(
        "The report contains names of Services, nodes and addresses, but no Secrets. Read it before you share it.",
    );
    if cfg!(windows) {
        print_stderr("The file has its folder's permissions, so other users may be able to read it.");
    }
    Ok(CommandOutcome::Healthy)
}

/// Serves the dashboard until the user presses Ctrl-C.
async fn run_ui(client: Client, options: ui::DashboardOptions, opens_browser: bool) -> Result<CommandOutcome> {
    // Keep the redirect file until the server stops. Dropping this value deletes the file, which the browser may not
    // have read yet.
    let mut redirect_file = None;
    let print_url = |url: &str| {
        print_stdout(&format!("{url}\n"))?;
        print_stderr("Anyone with this URL can see what you can read. Ctrl-C stops the server.");
        if opens_browser {
            match ui::open_browser(url) {
                Ok(redirect) => redirect_file = Some(redirect),
                Err(error) => print_stderr(format!("cannot open a browser: {error:#}")),
            }
        }
        Ok(())
    };

    tokio::select! {
        result = ui::run_dashboard(client, options, print_url) => result.map(|()| CommandOutcome::Healthy),
        _ = tokio::signal::ctrl_c() => Ok(CommandOutcome::Healthy),
    }
}

/// Polls the cluster until it has no problems or the timeout expires.
async fn wait_until_settled(session: &ClusterConnection<'_>, timeout: Duration) -> Result<CommandOutcome> {
    let extras = SnapshotOptions {
        reachable_states: true,
        ..SnapshotOptions::default()
    };
    let deadline = Instant::now() + timeout;
    let mut last_problem = String::new();
    loop {
        let cluster = session.read_snapshot(extras).await;
        let problem = match &cluster {
            Ok(cluster) if cluster.has_crds => {
                let status = status::summarize_cluster(&ClusterView::new(cluster));
                if status.is_settled() || Instant::now() >= deadline {
                    return finish_with_report(session.global, &status, status.is_settled());
                }
                status.describe_problem()
            }
            Ok(_) if Instant::now() >= deadline => bail!("the API server has no ServiceGroups: nothing is installed"),
            Ok(_) => "the API server has no ServiceGroups yet".to_owned(),
            Err(_) if Instant::now() >= deadline => return cluster.map(|_| CommandOutcome::ProblemsFound),
            Err(error) => describe_error(error),
        };

        if problem != last_problem {
            print_stderr(format!("waiting: {problem}"));
            last_problem = problem;
        }
        sleep(REFRESH_INTERVAL.min(deadline.saturating_duration_since(Instant::now()))).await;
    }
}
