//! Runs Envoy Gateway's controller and external-dns as processes of a lab.

use anyhow::{Context, Result, ensure};
use e2e::{Lab, Process, ROOT, wait_until};

use crate::fixtures::{VERY_LONG_TIMEOUT, apply_with_retries};

pub(super) const CONTROLLER_NAMESPACE: &str = "envoy-gateway-system";

/// The lab's stand-in Pods listen on their declared ports. Envoy serves a listener for port 80 on port 10080.
const GATEWAY_CLASS: &str = "
{apiVersion: gateway.envoyproxy.io/v1alpha1, kind: EnvoyProxy, metadata: {name: lab, namespace: envoy-gateway-system},
 spec: {provider: {type: Kubernetes, kubernetes: {envoyDeployment: {patch: {value:
   {spec: {template: {spec: {containers: [{name: envoy, ports: [{containerPort: 10080}]}]}}}}}}}}}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: GatewayClass, metadata: {name: eg},
 spec: {controllerName: gateway.envoyproxy.io/gatewayclass-controller,
   parametersRef: {group: gateway.envoyproxy.io, kind: EnvoyProxy, name: lab, namespace: envoy-gateway-system}}}
";

/// Fills the controller's root directory. The program uses fixed paths, such as `/certs`, so it runs in a chroot. It
/// wants a Pod's token only to authenticate proxies, and the stand-ins never connect.
const PREPARE_ROOT: &str = r#"
mkdir -p /run/lab/gateway && cd /run/lab/gateway
mkdir -p certs tmp var/run/secrets/kubernetes.io/serviceaccount
touch envoy-gateway
echo unused >var/run/secrets/kubernetes.io/serviceaccount/token
field() { kubectl get -n envoy-gateway-system "$1" -o "go-template={{index .data \"$2\"}}"; }
field configmap/envoy-gateway-config envoy-gateway.yaml >config.yaml
for file in ca.crt tls.crt tls.key; do field secret/envoy-gateway $file | base64 -d >certs/$file; done
"#;

const START_CONTROLLER: &str = r#"mount --bind "$0" /run/lab/gateway/envoy-gateway &&
exec chroot /run/lab/gateway /envoy-gateway server --config-path=/config.yaml"#;

fn path_of(file: &str) -> Result<String> {
    let directory = std::env::var("GATEWAY_PROGRAMS").context("set GATEWAY_PROGRAMS: see e2e/README.md")?;
    Ok(format!("{directory}/{file}"))
}

/// Installs Envoy Gateway's chart with `values`, starts the controller with the chart's permissions, and creates the
/// `GatewayClass` named `eg`.
pub(super) async fn start_envoy_gateway(lab: &Lab, values: &str) -> Result<Process> {
    std::fs::write(lab.host_path("/run/lab/gateway-values.yaml"), values)?;
    lab.helm([
        "install",
        "eg",
        &path_of("gateway-helm")?,
        "--namespace",
        CONTROLLER_NAMESPACE,
        "--create-namespace",
        "--no-hooks",
        "--values=/run/lab/gateway-values.yaml",
        "--set=topologyInjector.enabled=false,deployment.replicas=0",
    ])
    .await?;

    // The chart's hook would run this command.
    let program = path_of("bin/envoy-gateway")?;
    let as_admin = format!("KUBECONFIG={}", lab.admin_kubeconfig());
    let certgen = ["env", &as_admin, &program, "certgen", "--disable-topology-injector"];
    lab.exec(ROOT, certgen).await?;

    let kubeconfig = lab
        .service_account_kubeconfig(CONTROLLER_NAMESPACE, "envoy-gateway")
        .await?;
    let copy_kubeconfig = format!("kubectl config view --flatten --kubeconfig={kubeconfig} >kubeconfig");
    lab.kubectl_script(&format!("{PREPARE_ROOT}{copy_kubeconfig}")).await?;
    apply_with_retries(lab, GATEWAY_CLASS, VERY_LONG_TIMEOUT).await?;

    let environment = [
        ("KUBECONFIG", "/kubeconfig"),
        ("KUBERNETES_SERVICE_HOST", "127.0.0.1"),
        ("KUBERNETES_SERVICE_PORT", "443"),
    ];
    let argv = ["unshare", "--mount", "sh", "-c", START_CONTROLLER, &program];
    lab.start_process(ROOT, "envoy-gateway", argv, &environment)
}

/// external-dns with its in-memory provider, for the zone `example.com`.
pub(super) struct ExternalDns(Process);

impl ExternalDns {
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        let argv = [
            &path_of("bin/external-dns")?,
            "--source=gateway-httproute",
            "--source=service",
            "--provider=inmemory",
            "--inmemory-zone=example.com",
            "--registry=noop",
            "--policy=sync",
            "--interval=1s",
            "--min-event-sync-interval=1s",
            "--metrics-address=127.0.0.1:7979",
            "--kubeconfig",
            lab.admin_kubeconfig(),
        ];
        lab.start_process(ROOT, "external-dns", argv, &[]).map(Self)
    }

    /// Waits until a name has exactly this A record. The provider shows its records only by logging each change.
    pub(super) async fn wait_for_record(&self, name: &str, address: &str) -> Result<()> {
        wait_until(&format!("{name} is {address}"), VERY_LONG_TIMEOUT, async || {
            let log = self.0.log();
            let change = log.lines().rfind(|line| line.contains(&format!(": {name} ")));
            let change = change.context("it has no record")?;

            let words: Vec<&str> = change.split_whitespace().collect();
            let has_address = words.windows(2).any(|pair| pair == ["A", address]);
            let is_current = change.contains("CREATE") || change.contains("UPDATE (new)");
            ensure!(has_address && is_current, "{change}");
            Ok(())
        })
        .await
    }
}
