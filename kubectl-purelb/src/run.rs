//! Runs a verb: reads the cluster, builds the report and prints it.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use clap::CommandFactory;
use crds::ServiceKey;
use kube::Client;
use tokio::time::{Instant, sleep};

use crate::cli::{self, Bgp, Cli, Common, Show, Verb};
use crate::cluster::{Cluster, NAMESPACE};
use crate::documents::Documents;
use crate::files::Files;
use crate::finding;
use crate::import;
use crate::logs;
use crate::mover;
use crate::read::{self, Wanted};
use crate::render::{Format, Ink, Report, count, print, render, tell};
use crate::report;
use crate::top;
use crate::traffic;
use crate::ui;
use crate::verb::{
    self, bgp, check, clusters, drain, events, explain, history, ip, moving, nodes, pin, pools, status, version, vips,
};
use crate::view::View;

/// Refresh interval of `--watch` and `--wait`.
const EVERY: Duration = Duration::from_secs(2);

/// Result of a verb, which decides the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// All is well.
    Well,
    /// Something is wrong.
    Findings,
    /// A cluster could not be read.
    Unseen,
}

impl Outcome {
    /// The exit code.
    pub const fn code(self) -> u8 {
        match self {
            Self::Well => 0,
            Self::Findings => 1,
            Self::Unseen => 2,
        }
    }

    const fn of(is_well: bool) -> Self {
        if is_well { Self::Well } else { Self::Findings }
    }
}

/// Connection to the cluster that the options name.
struct ClusterSession<'a> {
    common: &'a Common,
    client: Client,
    /// The namespace of Services that are named without one.
    namespace: String,
}

impl<'a> ClusterSession<'a> {
    async fn open(common: &'a Common) -> Result<Self> {
        let (client, namespace) = read::connect(common.kubeconfig.as_deref(), common.context.as_deref()).await?;
        Ok(Self {
            common,
            client,
            namespace: common.namespace.clone().unwrap_or(namespace),
        })
    }

    async fn read(&self, wanted: Wanted) -> Result<Cluster> {
        let install = self.common.install_namespace.as_deref();
        Box::pin(read::read(&self.client, install, wanted)).await
    }

    /// Settings of the dashboards.
    fn start(&self, port: u16, every: Duration) -> ui::Start {
        let common = self.common;
        ui::Start {
            install: common.install_namespace.clone(),
            namespace: self.namespace.clone(),
            name: read::context(common.kubeconfig.as_deref(), common.context.as_deref()),
            port,
            every,
        }
    }
}

/// A report in the format that the options name.
fn shown(common: &Common, report: &impl Report) -> Result<String> {
    let is_wanted = !common.no_color && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let ink = Ink {
        has_colours: is_wanted && std::io::stdout().is_terminal(),
        is_wide: common.output == Format::Wide,
    };
    render(report, common.output, ink)
}

/// Runs a verb.
///
/// # Errors
/// When the cluster could not be read.
pub async fn run(cli: Cli) -> Result<Outcome> {
    let common = &cli.common;
    let session = || ClusterSession::open(common);
    match cli.verb {
        Verb::Show(verb) => Box::pin(show(common, verb)).await,
        Verb::Completion { shell } => {
            let mut text = Vec::new();
            clap_complete::generate(shell, &mut Cli::command(), "kubectl-purelb", &mut text);
            print(&String::from_utf8_lossy(&text))?;
            Ok(Outcome::Well)
        }
        Verb::Import(options) => Box::pin(import(common, &options)).await,
        Verb::Drain { node, force, timeout } => Box::pin(drain(&session().await?, &node, force, timeout)).await,
        Verb::Undrain { node } => Box::pin(undrain(&session().await?, &node)).await,
        Verb::Move(options) => Box::pin(move_services(&session().await?, &options)).await,
        Verb::Ui { port, open } => {
            let session = session().await?;
            let start = session.start(port, EVERY);
            Box::pin(page(session.client, start, open)).await
        }
        Verb::Top { interval } => {
            let session = session().await?;
            let start = session.start(0, interval);
            Box::pin(top::run(session.client, start)).await.map(|()| Outcome::Well)
        }
        Verb::Logs(options) => Box::pin(logs(&session().await?, options)).await,
        Verb::Report { file } => Box::pin(report(&session().await?, file.as_deref())).await,
    }
}

/// Reads the cluster and shows a verb's report of it, again and again with `--watch`.
async fn show(common: &Common, verb: Show) -> Result<Outcome> {
    match verb {
        Show::Check {
            explain: Some(code), ..
        } => {
            let Some(explained) = check::explained(&code) else {
                bail!("there is no code {code}: docs/codes.md lists them");
            };
            print(&shown(common, &explained)?)?;
            return Ok(Outcome::Well);
        }
        Show::Status {
            all_contexts: true,
            timeout,
            ..
        } => return everywhere(common, timeout).await,
        _ => {}
    }
    let session = ClusterSession::open(common).await?;
    if let Show::Status {
        wait: Some(patience), ..
    } = verb
    {
        return Box::pin(wait(&session, patience)).await;
    }
    loop {
        let cluster = session.read(wanted(&verb)).await?;
        if let Show::Check {
            traffic: true, strict, ..
        } = verb
            && cluster.has_kinds
        {
            let view = View::of(&cluster);
            let report = check::check(&view).with(traffic::tried(&session.client, &view).await);
            print(&shown(common, &report)?)?;
            return Ok(Outcome::of(report.is_well(strict)));
        }
        let (text, outcome) = look(common, &verb, &cluster, &session.namespace)?;
        if !show_on(common, &text).await? {
            return Ok(outcome);
        }
    }
}

/// Prints a report, and returns whether `--watch` continues.
async fn show_on(common: &Common, text: &str) -> Result<bool> {
    if !common.watch {
        print(text)?;
        return Ok(false);
    }
    let is_screen = std::io::stdout().is_terminal() && matches!(common.output, Format::Table | Format::Wide);
    // Clear the screen and move the cursor to the upper left.
    let clear = if is_screen { "\u{1b}[H\u{1b}[2J" } else { "" };
    print(&format!("{clear}{text}"))?;
    tokio::select! {
        () = sleep(EVERY) => Ok(true),
        _ = tokio::signal::ctrl_c() => Ok(false),
    }
}

/// Looks at every cluster of the kubeconfig.
async fn everywhere(common: &Common, patience: Duration) -> Result<Outcome> {
    loop {
        let install = common.install_namespace.as_deref();
        let read = read::everywhere(common.kubeconfig.as_deref(), install, patience).await?;
        let clusters = clusters::clusters(&read);
        if !show_on(common, &shown(common, &clusters)?).await? {
            return Ok(match clusters.are_well() {
                Some(are_well) => Outcome::of(are_well),
                None => Outcome::Unseen,
            });
        }
    }
}

const fn wanted(verb: &Show) -> Wanted {
    Wanted {
        events: matches!(verb, Show::Events { .. } | Show::Explain { .. }),
        history: matches!(verb, Show::History { .. }),
        others: matches!(verb, Show::Check { .. } | Show::Status { .. }),
        programs: matches!(
            verb,
            Show::Events { .. } | Show::Explain { .. } | Show::Nodes { .. } | Show::Vips(_)
        ),
    }
}

/// The verb's report as text, and its outcome.
fn look(common: &Common, verb: &Show, cluster: &Cluster, namespace: &str) -> Result<(String, Outcome)> {
    let view = View::of(cluster);
    if !cluster.has_kinds && !matches!(verb, Show::Check { .. } | Show::Version) {
        bail!(
            "the API server has no ServiceGroups, so nothing is installed. kubectl purelb check --pre checks the cluster for an installation"
        );
    }
    let seconds = |since: &Option<Duration>| since.map(|since| i64::try_from(since.as_secs()).unwrap_or(i64::MAX));
    let (text, is_well) = match verb {
        Show::Status { .. } => {
            let status = status::status(&view);
            (shown(common, &status)?, status.is_well())
        }
        Show::Vips(filter) => {
            let filter = vips::Filter {
                namespace: common.namespace.clone(),
                ..filter.clone()
            };
            (shown(common, &vips::vips(&view, &filter))?, true)
        }
        Show::Pools(options) => (shown(common, &pools::pools(&view, options))?, true),
        Show::Nodes {
            node,
            check,
            simulate_drain,
        } => {
            let nodes = nodes::nodes(&view, node.as_deref(), simulate_drain.as_deref())?;
            (shown(common, &nodes)?, !check || nodes.are_well())
        }
        Show::Ip { what } => (shown(common, &ip::ip(&view, what.as_deref())?)?, true),
        Show::Explain { what } => {
            let all = explain::All::from(explain::explain(&view, what, namespace)?);
            (shown(common, &all)?, all.is_well())
        }
        Show::Check { strict, files, pre, .. } => {
            let report = if *pre {
                check::before_install(&view)
            } else if files.is_empty() {
                check::check(&view)
            } else {
                check::of_files(&view, &Files::from_documents(&Documents::read(files)?), namespace)
            };
            (shown(common, &report)?, report.is_well(*strict))
        }
        Show::Events { what, since } => {
            let events = events::events(&view, what.as_deref(), namespace, seconds(since))?;
            (shown(common, &events)?, true)
        }
        Show::History { what, since } => {
            let history = history::history(&view, what.as_deref(), namespace, seconds(since));
            (shown(common, &history)?, true)
        }
        Show::Pin { all_namespaces } => {
            let namespace = (!all_namespaces).then_some(namespace);
            (shown(common, &pin::pin(&view, namespace))?, true)
        }
        Show::Bgp {
            node,
            check,
            what: Some(Bgp::Routes),
        } => {
            let routes = bgp::routes(&view, node.as_deref());
            (shown(common, &routes)?, !check || routes.are_well())
        }
        Show::Bgp { node, check, .. } => {
            let sessions = bgp::sessions(&view, node.as_deref());
            (shown(common, &sessions)?, !check || sessions.are_well())
        }
        Show::Version => (shown(common, &version::version(&view))?, true),
    };
    Ok((text, Outcome::of(is_well)))
}

/// Reads objects of other load balancers, from files or from the cluster, and shows what they become.
async fn import(common: &Common, options: &cli::ImportArgs) -> Result<Outcome> {
    let files = if options.files.is_empty() {
        None
    } else {
        Some(Documents::read(&options.files)?)
    };
    // Files alone need no cluster.
    let there = if files.is_some() && options.dry_run.is_none() {
        read::Objects {
            namespace: NAMESPACE.to_owned(),
            ..read::Objects::default()
        }
    } else {
        let session = ClusterSession::open(common).await?;
        Box::pin(read::others_objects(&session.client)).await?
    };
    for what in &there.unasked {
        tell(format!("? not asked: {}: {}", what.what, what.why));
    }
    let to = import::Options {
        peers: options.from.clone(),
        namespace: common.install_namespace.clone().unwrap_or(there.namespace),
        subnets: options.subnets.clone(),
        is_loose: options.no_pin,
    };
    let mut found = match &files {
        Some(files) => import::import_files(files, &to),
        None => import::import(&there.objects, &to),
    };
    if options.without_services {
        found.services.clear();
    }
    let imported = verb::import::imported(&found);
    if imported.is_empty() {
        let hint = if files.is_some() {
            " in the files. Objects need apiVersion and kind; render charts first"
        } else {
            ""
        };
        bail!("there is nothing of MetalLB, kube-vip, Cilium's LB-IPAM, K3s' servicelb or PureLB's BGP{hint}");
    }
    for remark in imported.remarks() {
        tell(remark);
    }
    let text = if options.dry_run.is_some() {
        shown(common, &verb::import::difference(&imported, &there.objects))?
    } else if options.commands {
        imported.commands()
    } else if options.values {
        let values = imported.values();
        values.context("there is no BGP session that the chart has values for")?
    } else {
        shown(common, &imported)?
    };
    print(&text)?;

    if options.values && found.groups.iter().any(|group| group.spec.routes.is_some()) {
        tell(
            "The values have only the sessions. For the attributes of routes, apply the ServiceGroups that import prints without --values",
        );
    }
    if let Some(hint) = imported.services_hint().filter(|_| !options.commands) {
        tell(hint);
    }
    if let Some(failure) = &found.failure {
        tell(format!("The result is incomplete. The first cause: {failure}"));
    }
    Ok(Outcome::of(found.failure.is_none()))
}

/// Moves Services from another load balancer to this one.
async fn move_services(session: &ClusterSession<'_>, options: &cli::MoveArgs) -> Result<Outcome> {
    let cli::MoveArgs {
        services,
        dry_run,
        yes,
        timeout,
    } = options;
    let client = &session.client;
    if !dry_run {
        for key in mover::finish(client).await? {
            tell(format!("{key}: finished the move that an earlier call had started"));
        }
    }
    let others = Box::pin(read::others_objects(client)).await?;
    let cluster = session.read(Wanted::default()).await?;
    let view = View::of(&cluster);
    if !finding::lease(&cluster).is_some_and(|(.., is_alive)| is_alive) {
        bail!("no allocator is active, so no Service can be taken over. kubectl purelb check says why");
    }
    let key = |word: &String| {
        let (namespace, name) = word.split_once('/').unwrap_or((&session.namespace, word));
        match cluster.service(namespace, name) {
            Some(service) => Ok(ServiceKey::of(service)),
            None => Err(anyhow!("there is no Service {namespace}/{name}")),
        }
    };
    let wanted = services.iter().map(key).collect::<Result<_>>()?;
    let plan = moving::plan(&view, &others.objects, &wanted);
    for line in plan.text().lines() {
        tell(line);
    }
    if plan.steps.is_empty() || *dry_run {
        tell(format!("{} to do", count(plan.steps.len(), "step")));
        return Ok(Outcome::of(plan.left.is_empty()));
    }
    if !yes {
        if !std::io::stdin().is_terminal() {
            bail!("standard input is no terminal: pass --yes to confirm");
        }
        tell("Start? Ctrl-C stops after the current Service; the same command continues. [y/N]");
        let mut answer = String::new();
        std::io::stdin().read_line(&mut answer)?;
        if !["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
            tell("nothing was changed");
            return Ok(Outcome::Well);
        }
    }
    let moves = mover::run(client, &plan, *timeout, session.common.output).await;
    print(&shown(session.common, &moves)?)?;
    Ok(Outcome::of(moves.problem.is_none()))
}

/// Drains a node, and waits until it has no address.
async fn drain(session: &ClusterSession<'_>, word: &str, force: bool, patience: Duration) -> Result<Outcome> {
    let cluster = session.read(Wanted::default()).await?;
    let view = View::of(&cluster);
    let node = nodes::find(&view, word)?.to_owned();
    drain::check(&view, &node)?;
    let lost = nodes::drain(&view, &node)?.lost();
    if !lost.is_empty() && !force {
        bail!(
            "no other node can announce {}, so nothing was changed. --force drains {node} anyway",
            lost.join(", ")
        );
    }
    let had = drain::held(&view, &node).unwrap_or_default();
    let began = Instant::now();
    read::label(&session.client, &node, drain::LABEL, true).await?;
    loop {
        let cluster = session.read(Wanted::default()).await?;
        let has = drain::held(&View::of(&cluster), &node).unwrap_or_default();
        if has == 0 || began.elapsed() >= patience {
            let drained = drain::Drained::new(&node, true, (had, has), began.elapsed());
            print(&shown(session.common, &drained)?)?;
            return Ok(Outcome::of(drained.is_well()));
        }
        sleep(EVERY / 8).await;
    }
}

async fn undrain(session: &ClusterSession<'_>, word: &str) -> Result<Outcome> {
    let cluster = session.read(Wanted::default()).await?;
    let view = View::of(&cluster);
    let node = nodes::find(&view, word)?;
    read::label(&session.client, node, drain::LABEL, false).await?;
    let drained = drain::Drained::new(node, false, (0, 0), Duration::ZERO);
    print(&shown(session.common, &drained)?)?;
    Ok(Outcome::Well)
}

/// Shows what the programs log.
async fn logs(session: &ClusterSession<'_>, options: cli::LogsArgs) -> Result<Outcome> {
    let cli::LogsArgs { what, follow, since } = options;
    let cluster = session.read(Wanted::default()).await?;
    let words = what
        .as_ref()
        .map(|what| logs::words(&View::of(&cluster), what, &session.namespace));
    let options = logs::Options {
        words: words.transpose()?.unwrap_or_default(),
        follow,
        since,
    };
    for what in Box::pin(logs::run(&session.client, &cluster.pods, &options, print)).await? {
        tell(format!("? not asked: {what}"));
    }
    Ok(Outcome::Well)
}

/// Writes a cluster's objects, state and logs into an archive.
async fn report(session: &ClusterSession<'_>, file: Option<&Path>) -> Result<Outcome> {
    let wanted = Wanted {
        events: true,
        history: true,
        others: true,
        programs: true,
    };
    let cluster = session.read(wanted).await?;
    let mut files = report::files(&View::of(&cluster), &session.namespace)?;
    files.extend(report::logs(&session.client, &cluster.pods).await);
    let name = format!("purelb-report-{}", cluster.now.strftime("%Y%m%dT%H%M%SZ"));
    let seconds = u64::try_from(cluster.now.as_second()).unwrap_or_default();
    if file.is_some_and(|file| file.as_os_str() == "-") {
        report::write(&files, &name, seconds, std::io::stdout().lock())?;
        return Ok(Outcome::Well);
    }
    let path = file.map_or_else(|| PathBuf::from(format!("{name}.tar.gz")), Path::to_owned);
    report::write(&files, &name, seconds, report::create(&path)?)?;
    print(&format!("{}\n", path.display()))?;
    tell("The report contains names of Services, nodes and addresses, but no Secrets. Read it before you share it.");
    Ok(Outcome::Well)
}

/// Serves the page until it is interrupted.
async fn page(client: Client, start: ui::Start, is_opened: bool) -> Result<Outcome> {
    // The browser's way to the page, for as long as this runs.
    let mut opened = None;
    let announce = |url: &str| {
        print(&format!("{url}\n"))?;
        tell("Everybody with this URL can see what you can read. Ctrl-C stops the server.");
        if is_opened {
            match ui::open(url) {
                Ok(redirect) => opened = Some(redirect),
                Err(error) => tell(format!("cannot open a browser: {error:#}")),
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = ui::run(client, start, announce) => ended.map(|()| Outcome::Well),
        _ = tokio::signal::ctrl_c() => Ok(Outcome::Well),
    }
}

/// Reads the cluster until it has no problem, or the time is up.
async fn wait(session: &ClusterSession<'_>, patience: Duration) -> Result<Outcome> {
    let deadline = Instant::now() + patience;
    let mut said = String::new();
    loop {
        let cluster = session.read(Wanted::default()).await;
        let trouble = match &cluster {
            Ok(cluster) if cluster.has_kinds => {
                let status = status::status(&View::of(cluster));
                if status.is_settled() || Instant::now() >= deadline {
                    print(&shown(session.common, &status)?)?;
                    return Ok(Outcome::of(status.is_settled()));
                }
                status.trouble()
            }
            Ok(_) if Instant::now() >= deadline => bail!("the API server has no ServiceGroups: nothing is installed"),
            Ok(_) => "the API server has no ServiceGroups yet".to_owned(),
            Err(_) if Instant::now() >= deadline => return cluster.map(|_| Outcome::Findings),
            Err(error) => format!("{error:#}"),
        };
        if trouble != said {
            tell(format!("waiting: {trouble}"));
            said = trouble;
        }
        sleep(EVERY.min(deadline.saturating_duration_since(Instant::now()))).await;
    }
}
