//! Brings a lab up, runs a test in it, and takes it down.

use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use crate::cni::node_sandbox;
use crate::lab::{Lab, LabOptions};
use crate::log_directory::LogDirectory;
use crate::net::calico::{self, Encapsulation};
use crate::net::{self, IpFamilies, PodNetwork};
use crate::process::ProcessOutput;
use crate::sandbox::{ROOT, ensure_root};
use crate::shared_api_server::SharedApiServer;
use crate::{artifact_paths, audit_log, control_plane, kubelets, pod_runner};

impl Lab {
    /// Brings a lab up, runs `test` with it and takes it down again.
    ///
    /// The test runs on its own thread and tokio runtime, in the lab's root network namespace, so all its connections
    /// stay in the lab. If it fails or panics, the state of the cluster is added to the logs and their path is printed.
    /// After a success the logs are removed, unless `E2E_KEEP_LOGS` is set.
    ///
    /// ```no_run
    /// # fn main() -> anyhow::Result<()> {
    /// e2e::Lab::run(e2e::LabOptions::default(), async |lab| {
    ///     println!("{}", lab.kubectl(["get", "nodes", "-o", "wide"]).await?);
    ///     Ok(())
    /// })
    /// # }
    /// ```
    pub fn run<T: Send>(options: LabOptions, test: impl AsyncFnOnce(Lab) -> Result<T> + Send) -> Result<T> {
        ensure_root()?;
        let kubernetes_dir = if options.kubelets {
            // Build the images before entering the lab, which has no Internet access.
            artifact_paths::image_archives()?;
            artifact_paths::kubernetes_dir_with_kubelet()?
        } else {
            artifact_paths::kubernetes_dir()?
        };

        let name = options
            .name
            .clone()
            .unwrap_or_else(|| std::thread::current().name().unwrap_or("lab").to_owned());
        let log_name = name.replace("::", "-").replace('/', "-");

        // Two labs with kubelets overload two processors and would disturb each other's measurements.
        let _kubelet_lock = options.kubelets.then(lock_kubelet_labs).transpose()?;
        let logs = LogDirectory::claim(&log_name)?;

        let started = Instant::now();
        let thread = std::thread::Builder::new().name(log_name);
        std::thread::scope(|scope| {
            let body = || Self::prepare(options, kubernetes_dir, logs.path.clone())?.run_test(test);
            let outcome = thread.spawn_scoped(scope, body).context("starting a thread")?.join();
            record_time(&name, started.elapsed());
            outcome.unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    /// Moves this thread into the lab, runs the test and shuts the lab down.
    fn run_test<T>(&self, test: impl AsyncFnOnce(Lab) -> Result<T>) -> Result<T> {
        self.namespaces(ROOT)?.enter_netns()?;

        // Created inside the lab's namespace, so that its threads are there too.
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()?;
        let outcome = catch_unwind(AssertUnwindSafe(|| {
            runtime.block_on(async {
                self.bring_up().await.context("bringing up the lab")?;
                test(self.clone()).await
            })
        }));

        self.shut_down(runtime, !matches!(outcome, Ok(Ok(_))));
        outcome.unwrap_or_else(|panic| resume_unwind(panic))
    }

    fn shut_down(&self, runtime: tokio::runtime::Runtime, has_failed: bool) {
        let mut api_server = self.take_api_server();
        if let Some(server) = &mut api_server
            && let Err(error) = server.export_logs(&self.audit_log(), has_failed)
        {
            eprintln!("the API server's logs are not among the lab's: {error:#}");
        }
        if let Err(error) = audit_log::save_requests(&directory_name(self.log_dir()), &self.audit_log()) {
            eprintln!("what the product asked of the API server is not kept: {error:#}");
        }

        if has_failed {
            runtime.block_on(self.dump_state());
            eprintln!("the lab's logs are in {}", self.log_dir().display());
        } else if std::env::var_os("E2E_KEEP_LOGS").is_none() {
            let _ = std::fs::remove_dir_all(self.log_dir());
        }

        // Stop the tasks first, so that they log no errors when the lab disappears.
        runtime.shutdown_background();
        self.sandbox().shut_down();
        if let Some(Err(error)) = api_server.filter(|_| !has_failed).map(SharedApiServer::release) {
            eprintln!("an API server is used no more: {error:#}");
        }
    }

    async fn bring_up(&self) -> Result<()> {
        self.record_phase("namespaces");

        let LabOptions { topology, pods, .. } = *self.options();
        net::build(self.sandbox(), topology, pods, self.nodes()).context("wiring up")?;
        if self.options().families == IpFamilies::Ipv6Only {
            net::remove_ipv4(self.sandbox(), self.nodes())?;
        }
        if pods == PodNetwork::Calico(Encapsulation::IpIp) {
            for node in self.nodes() {
                let name = format!("ipip-{}", node.ns);
                self.start_required(&node.ns, &name, &calico::ipip_tunnel(node, self.nodes()))?;
            }
        }
        if let PodNetwork::Cni(plugin) = pods {
            // Report missing programs before anything starts.
            plugin.directory()?;
            node_sandbox::create(self).await?;
        }
        self.record_phase("wires");

        if self.options().network_only {
            let access = control_plane::write_credentials(self, &control_plane::new_credentials(self)?).await?;
            self.set_access(access);
            return Ok(());
        }

        let access = control_plane::start(self, self.options().proxy).await?;
        self.set_access(access);

        if let PodNetwork::Cni(plugin) = pods {
            plugin.start(self).await.context("starting the CNI plugin")?;
        }
        if self.options().kubelets {
            kubelets::start(self).await.context("starting the kubelets")?;
        } else {
            pod_runner::start(self)?;
        }
        self.record_phase("up");
        Ok(())
    }

    /// Adds the state of the cluster and the kernel to the logs, after a failure.
    async fn dump_state(&self) {
        let mut state = String::new();
        let mut append = |title: String, outcome: Result<ProcessOutput>| {
            let text = outcome.map_or_else(|error| format!("{error:#}\n"), |output| output.stdout + &output.stderr);
            let _ = write!(state, "===== {title}\n{text}\n");
        };

        if self.has_access() {
            for resources in [
                "nodes,services,endpointslices,pods",
                "events",
                "servicegroups,lbnodeagents,lbnodes",
            ] {
                let program = self.kubectl_program(["--request-timeout=5s", "get", resources, "-A", "-o", "wide"]);
                append(
                    format!("kubectl get {resources}"),
                    self.run_program(ROOT, program).await,
                );
            }
        }

        let hosts = self
            .nodes()
            .iter()
            .map(|node| node.ns.as_str())
            .chain(["router", "client", "outside"]);
        for ns in hosts {
            for command in ["addr", "route", "-6 route", "neigh"] {
                let argv = std::iter::once("ip").chain(command.split(' '));
                append(format!("{ns}: ip {command}"), self.try_exec(ns, argv).await);
            }
        }

        for node in self.nodes() {
            for command in [
                "nft list table ip purelb-flows",
                "nft list table ip6 purelb-flows",
                "conntrack --dump",
                "conntrack --dump --family ipv6",
            ] {
                append(
                    format!("{}: {command}", node.ns),
                    self.try_exec(&node.ns, command.split(' ')).await,
                );
            }
        }

        let _ = std::fs::write(self.log_dir().join("state.txt"), state);
    }
}

/// Appends a lab's time to the file `E2E_TIMES`, which `e2e/labs` prints.
fn record_time(name: &str, time: Duration) {
    let Some(path) = std::env::var_os("E2E_TIMES") else {
        return;
    };

    // One write, so that the lines of parallel labs stay whole.
    let line = format!("{:5} s  {name}\n", time.as_secs());
    let file = File::options().append(true).open(path);
    if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes())) {
        eprintln!("the time of the lab is not recorded: {error}");
    }
}

fn directory_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Waits until no other lab with kubelets runs. Closing the file releases the lock.
fn lock_kubelet_labs() -> Result<File> {
    let base = artifact_paths::log_directory()?;
    std::fs::create_dir_all(&base).with_context(|| format!("making {}", base.display()))?;
    let path = base.join(".kubelets.lock");
    let lock = File::create(&path).with_context(|| format!("making {}", path.display()))?;
    lock.lock().context("waiting for another lab with kubelets")?;
    Ok(lock)
}
