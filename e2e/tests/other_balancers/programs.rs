//! Runs MetalLB's and kube-vip's programs as processes of a lab.

use anyhow::{Context, Result};
use e2e::{Lab, NODES, Process, ROOT};

use super::guide;

fn path_of(file: &str) -> Result<String> {
    let directory = std::env::var("OTHER_BALANCERS").context("set OTHER_BALANCERS: see e2e/README.md")?;
    Ok(format!("{directory}/{file}"))
}

pub(super) fn metallb_object(kind: &str, name: &str, spec: &str) -> String {
    let version = if kind == "BGPPeer" { "v1beta2" } else { "v1beta1" };
    format!(
        "{{apiVersion: metallb.io/{version}, kind: {kind}, metadata: {{name: {name}, namespace: metallb-system}}, \
         spec: {{{spec}}}}}"
    )
}

pub(super) struct OtherBalancer {
    processes: Vec<Process>,
    is_metallb: bool,
}

impl OtherBalancer {
    /// Starts the controller, and speakers with the built-in BGP implementation and without gossip.
    pub(super) async fn start_metallb(lab: &Lab, class: Option<&str>) -> Result<Self> {
        lab.apply("{apiVersion: v1, kind: Namespace, metadata: {name: metallb-system}}")
            .await?;
        let definitions = path_of("metallb/config/crd/bases")?;
        lab.kubectl(["apply", "--server-side", "-f", &definitions]).await?;
        lab.kubectl(["wait", "--for=condition=Established", "crd", "--all"])
            .await?;

        let class = format!("--lb-class={}", class.unwrap_or_default());
        let mut processes = Vec::new();
        for host in [ROOT].into_iter().chain(NODES) {
            // Each program reads its own Pod. The gate keeps the lab from running it.
            let pod = format!("metallb-{host}");
            lab.apply(&format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: {pod}, namespace: metallb-system}}, \
                 spec: {{schedulingGates: [{{name: never}}], containers: [{{name: main, image: metallb}}]}}}}"
            ))
            .await?;

            let (program, role) = if host == ROOT {
                ("bin/metallb-controller", "--webhook-mode=disabled".to_owned())
            } else {
                ("bin/metallb-speaker", format!("--node-name={}", lab.node(host)?.name))
            };
            let environment = [
                ("KUBECONFIG", lab.admin_kubeconfig()),
                ("METALLB_NAMESPACE", "metallb-system"),
                ("METALLB_DEPLOYMENT", "controller"),
                ("METALLB_BGP_TYPE", "native"),
                ("METALLB_POD_NAME", &pod),
            ];
            let argv = [&path_of(program)?, "--port=0", &class, &role];
            processes.push(lab.start_process(host, &pod, argv, &environment)?);
        }

        Ok(Self {
            processes,
            is_metallb: true,
        })
    }

    /// Starts kube-vip in ARP mode. w12 starts first, and so announces all VIPs.
    pub(super) async fn start_kube_vip(lab: &Lab) -> Result<Self> {
        // kube-vip's watches only begin with the next change, because the lab's etcd sends no progress notifications.
        let kubectl = e2e::kubernetes_dir()?.join("kubectl");
        let touch = r#"for tick in $(seq 30); do
            "$0" annotate service,endpointslice kubernetes tick="$tick" --overwrite; sleep 1
        done"#;
        let kubeconfig = [("KUBECONFIG", lab.admin_kubeconfig())];
        let argv = ["sh", "-c", touch, &kubectl.to_string_lossy()];
        let mut processes = vec![lab.start_process(ROOT, "touch", argv, &kubeconfig)?];

        let program = path_of("bin/kube-vip")?;
        for node in ["w12", "m", "w11"] {
            let environment = [
                ("vip_arp", "true"),
                ("vip_interface", "eth0"),
                ("vip_subnet", "32"),
                ("svc_enable", "true"),
                ("vip_leaderelection", "true"),
                ("vip_nodename", &lab.node(node)?.name),
                ("cp_namespace", "kube-system"),
            ];
            let argv = [
                &program,
                "manager",
                "--k8sConfigPath",
                lab.admin_kubeconfig(),
                "--prometheusHTTPServer=127.0.0.1:2112",
            ];
            let process = lab.start_process(node, &format!("kube-vip-{node}"), argv, &environment)?;
            if node == "w12" {
                process
                    .wait_for_log("acquired lease", crate::fixtures::LONG_TIMEOUT)
                    .await?;
            }
            processes.push(process);
        }

        Ok(Self {
            processes,
            is_metallb: false,
        })
    }

    /// Does what the guide says, and what Helm and the kubelets would do in place of `helm uninstall`.
    pub(super) async fn uninstall(&self, lab: &Lab) -> Result<()> {
        if self.is_metallb {
            let commands = guide::commands("## 4.")?;
            guide::run(lab, commands.first().context("the guide saves nothing")?).await?;
        }

        futures::future::try_join_all(self.processes.iter().map(Process::stop)).await?;
        if self.is_metallb {
            lab.kubectl(["delete", "-f", &path_of("metallb/config/crd/bases")?])
                .await?;
        }
        Ok(())
    }
}
