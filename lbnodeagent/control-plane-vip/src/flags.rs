//! Parses the command line and the key file, and generates a static Pod manifest with the same settings.

use std::fmt::Write;
use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use clap::{Parser, ValueEnum};
use decisions::allocation::message_parts::join_all;

const DEFAULT_IMAGE: &str = concat!("localhost/bellwether/lbnodeagent:", env!("CARGO_PKG_VERSION"));
const MIN_KEY_BYTES: usize = 16;
const MAX_KEY_FILE_BYTES: usize = 4096;
const BYTE_ORDER_MARK: char = '\u{feff}';

/// Runs a control-plane VIP, which is held by one node whose API server is ready.
///
/// Run it with the same arguments on every control-plane node. The nodes must share a subnet, and reach each other on
/// UDP ports 7937 and 7938.
#[derive(Debug, Parser)]
#[command(version, name = "lbnodeagent api-address")]
pub(crate) struct ControlPlaneVipFlags {
    /// An unused IP address in the node subnet. For dual stack, give one IPv4 and one IPv6 address.
    #[arg(value_name = "ADDRESS[,ADDRESS]", value_parser = parse_addresses)]
    pub(crate) addresses: AddressList,
    /// Port of the API server.
    #[arg(long, default_value_t = 6443, value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) port: u16,
    /// Additional TCP ports that must accept connections on the node with the VIP, such as a proxy's port or RKE2's
    /// 9345.
    #[arg(long = "check-port", value_name = "PORT[,PORT]", value_delimiter = ',')]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) check_ports: Vec<u16>,
    /// Accept only messages signed with a key from this file (one key per line, at least 16 bytes each). The first key
    /// signs outgoing messages.
    #[arg(long)]
    key_file: Option<PathBuf>,
    /// Client certificate for /readyz, if the API server refuses anonymous requests.
    #[arg(long, requires = "client_key")]
    pub(crate) client_cert: Option<PathBuf>,
    /// Private key for --client-cert.
    #[arg(long, requires = "client_cert")]
    pub(crate) client_key: Option<PathBuf>,
    /// Port for /metrics, /healthz and /readyz. 0 disables these endpoints.
    #[arg(long, default_value_t = 7939)]
    pub(crate) metrics_port: u16,
    /// Listen address for the metrics port. Default: all addresses.
    #[arg(long)]
    pub(crate) metrics_address: Option<IpAddr>,
    #[command(flatten)]
    pub(crate) log: daemon::LogFlags,
    /// Print a static Pod manifest with these arguments and exit.
    #[arg(long)]
    pub(crate) print_pod: bool,
    /// Container image for the static Pod.
    #[arg(long, default_value = DEFAULT_IMAGE)]
    image: String,
}

/// Either one address, or an IPv4 address followed by an IPv6 address. The nodes communicate in the first address's IP
/// family.
#[derive(Clone, Debug)]
pub(crate) struct AddressList {
    pub(crate) first: IpAddr,
    pub(crate) all: Vec<IpAddr>,
}

fn parse_addresses(text: &str) -> Result<AddressList, String> {
    let mut all = text
        .split([',', ';', BYTE_ORDER_MARK])
        .flat_map(str::split_whitespace)
        .map(parse_address)
        .collect::<Result<Vec<_>, _>>()?;
    all.sort();
    all.dedup();

    match *all.as_slice() {
        [first] | [first @ IpAddr::V4(_), IpAddr::V6(_)] => Ok(AddressList { first, all }),
        _ => Err("give one address, or one for IPv4 and one for IPv6".to_owned()),
    }
}

fn parse_address(text: &str) -> Result<IpAddr, String> {
    let ip = text.trim_matches(['[', ']']).parse::<IpAddr>().map_err(|_| {
        format!("{text:?} is not an IP address: specify it without a name, prefix length or port (see --port)")
    })?;

    let is_link_local = match ip.to_canonical() {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    let ip = ip.to_canonical();
    if is_link_local || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified() {
        return Err(format!(
            "{ip} is a loopback, link-local, broadcast, multicast or unspecified address"
        ));
    }
    Ok(ip)
}

impl ControlPlaneVipFlags {
    /// Reads the keys from `--key-file`. Returns an empty list if that flag isn't set.
    pub(crate) fn read_keys(&self) -> anyhow::Result<Vec<Vec<u8>>> {
        let Some(path) = &self.key_file else {
            return Ok(Vec::new());
        };
        read_key_file(path).with_context(|| format!("--key-file {}", path.display()))
    }

    pub(crate) fn pod_manifest(&self) -> anyhow::Result<String> {
        let format = self.log.log_format.to_possible_value().unwrap_or_default();
        let mut arguments = vec![
            "api-address".to_owned(),
            join_all(&self.addresses.all, ","),
            format!("--port={}", self.port),
            format!("--metrics-port={}", self.metrics_port),
            format!("--log-level={}", self.log.log_level),
            format!("--log-format={}", format.get_name()),
        ];
        arguments.extend(self.check_ports.iter().map(|port| format!("--check-port={port}")));
        arguments.extend(self.metrics_address.map(|ip| format!("--metrics-address={ip}")));

        // Mount individual files, because certificate directories also contain the cluster CA's private keys.
        let mut mounts = Vec::new();
        let mut volumes = Vec::new();
        let files = [
            ("key-file", &self.key_file),
            ("client-cert", &self.client_cert),
            ("client-key", &self.client_key),
        ];
        for (name, path) in files {
            let Some(path) = path else { continue };
            let path = quote_path(path)?;
            arguments.push(format!("--{name}=/run/{name}"));
            mounts.push(format!("{{name: {name}, mountPath: /run/{name}, readOnly: true}}"));
            volumes.push(format!("{{name: {name}, hostPath: {{path: {path}, type: File}}}}"));
        }

        let mut manifest = include_str!("pod.yaml").to_owned();
        writeln!(manifest, "      image: {}", serde_json::to_string(&self.image)?)?;
        writeln!(manifest, "      args: {}", serde_json::to_string(&arguments)?)?;
        if self.metrics_port != 0 {
            let host = self.metrics_address.filter(|ip| !ip.is_unspecified());
            let host = host.unwrap_or([127, 0, 0, 1].into());
            let request = format!("{{host: \"{host}\", port: {}, path: /readyz}}", self.metrics_port);
            let probe = format!("{{httpGet: {request}, periodSeconds: 5}}");
            writeln!(manifest, "      readinessProbe: {probe}")?;
        }
        if !mounts.is_empty() {
            let mounts = mounts.join("\n        - ");
            writeln!(manifest, "      volumeMounts:\n        - {mounts}")?;
            writeln!(manifest, "  volumes:\n    - {}", volumes.join("\n    - "))?;
        }
        Ok(manifest)
    }
}

fn quote_path(path: &Path) -> anyhow::Result<String> {
    let name = path.display();
    ensure!(path.is_absolute(), "{name} must be an absolute path on the node");
    Ok(serde_json::to_string(path)?)
}

fn read_key_file(path: &Path) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut bytes = Vec::new();
    let mut file = std::fs::File::open(path)?.take(MAX_KEY_FILE_BYTES as u64 + 1);
    file.read_to_end(&mut bytes)?;
    parse_keys(bytes)
}

/// A text file has one key per line. A binary file is used as a single key.
fn parse_keys(bytes: Vec<u8>) -> anyhow::Result<Vec<Vec<u8>>> {
    ensure!(
        bytes.len() <= MAX_KEY_FILE_BYTES,
        "it is longer than {MAX_KEY_FILE_BYTES} bytes"
    );
    let keys: Vec<Vec<u8>> = match decode_text(&bytes) {
        Some(text) => {
            let keys = text
                .trim_start_matches(BYTE_ORDER_MARK)
                .lines()
                .map(str::trim)
                .filter(|line| !line.is_empty() && !line.starts_with('#'));
            keys.map(Vec::from).collect()
        }
        None => vec![bytes],
    };

    let is_valid = !keys.is_empty() && keys.iter().all(|key| key.len() >= MIN_KEY_BYTES);
    ensure!(
        is_valid,
        "each key needs at least {MIN_KEY_BYTES} bytes: make one with `openssl rand -hex 32`"
    );
    Ok(keys)
}

/// Decodes UTF-8, or UTF-16 with a byte order mark as PowerShell writes it. UTF-16 is only accepted if the text is
/// ASCII, because random bytes are often valid UTF-16.
fn decode_text(bytes: &[u8]) -> Option<String> {
    let (from_bytes, rest): (fn([u8; 2]) -> u16, _) = match bytes {
        [0xff, 0xfe, rest @ ..] => (u16::from_le_bytes, rest),
        [0xfe, 0xff, rest @ ..] => (u16::from_be_bytes, rest),
        _ => return String::from_utf8(bytes.to_vec()).ok(),
    };
    let units: Vec<u16> = rest.as_chunks().0.iter().copied().map(from_bytes).collect();
    String::from_utf16(&units).ok().filter(|text| text.is_ascii())
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;

    use super::*;

    const KEY: &str = "8sb7ikA5qHwQQqxc";

    fn parse_flags(arguments: &[&str]) -> Result<ControlPlaneVipFlags, clap::Error> {
        ControlPlaneVipFlags::try_parse_from(["api-address"].iter().chain(arguments))
    }

    /// Returns the Pod that `--print-pod` prints, and the flags parsed from its container's arguments.
    fn print_pod(arguments: &[&str]) -> (Pod, ControlPlaneVipFlags) {
        let manifest = parse_flags(arguments).unwrap().pod_manifest().unwrap();
        let pod: Pod = serde_saphyr::from_str(&manifest).unwrap();
        let fields: serde_json::Value = serde_saphyr::from_str(&manifest).unwrap();
        assert_eq!(serde_json::to_value(&pod).unwrap(), fields, "all fields are known");

        let arguments = pod.spec.as_ref().unwrap().containers[0].args.clone().unwrap();
        assert_eq!(arguments[0], "api-address");
        (pod, ControlPlaneVipFlags::try_parse_from(arguments).unwrap())
    }

    #[test]
    fn addresses_parse_as_people_type_them() {
        for (text, expected) in [
            ("10.0.0.5", "[10.0.0.5]"),
            (" 10.0.0.5\r\n", "[10.0.0.5]"),
            ("\u{feff}10.0.0.5\u{a0}", "[10.0.0.5]"),
            ("10.0.0.5,", "[10.0.0.5]"),
            ("10.0.0.5,::ffff:10.0.0.5", "[10.0.0.5]"),
            ("[FD00:0::A]", "[fd00::a]"),
            ("fd00::a, 10.0.0.5", "[10.0.0.5, fd00::a]"),
            ("10.0.0.5;fd00::a", "[10.0.0.5, fd00::a]"),
        ] {
            let addresses = parse_addresses(text).unwrap();
            assert_eq!(format!("{:?}", addresses.all), expected, "{text:?}");
            assert_eq!(addresses.first, addresses.all[0]);
        }
    }

    #[test]
    fn unusable_addresses_are_rejected_with_cause() {
        for (text, cause) in [
            ("", "give one address"),
            ("10.0.0.5,10.0.0.6", "give one address"),
            ("10.0.0.5,fd00::a,fd00::b", "give one address"),
            ("10.0.0.5/24", "prefix length"),
            ("10.0.0.5:6443", "see --port"),
            ("[fd00::a]:6443", "see --port"),
            ("api.example.com", "without a name"),
            ("010.0.0.5", "not an IP address"),
            ("::ffff:127.0.0.1", "loopback"),
            ("169.254.0.5", "link-local"),
            ("fe80::1", "link-local"),
            ("224.0.0.18", "multicast"),
            ("255.255.255.255", "broadcast"),
            ("::", "unspecified"),
        ] {
            let error = parse_addresses(text).unwrap_err();
            assert!(error.contains(cause), "{text:?}: {error}");
        }
    }

    #[test]
    fn unusable_check_ports_are_rejected() {
        for ports in ["0", "65536", "https", "8443,", ""] {
            assert!(parse_flags(&["10.0.0.5", "--check-port", ports]).is_err(), "{ports:?}");
        }
    }

    #[test]
    fn key_is_same_however_editor_saves_it() {
        let windows_text = format!("\u{feff}{KEY}\r\n");
        let encode = |to_bytes: fn(u16) -> [u8; 2]| windows_text.encode_utf16().flat_map(to_bytes).collect::<Vec<u8>>();
        for bytes in [
            KEY.into(),
            format!("{KEY}\n").into(),
            format!("# Schlüssel\n\n  {KEY}\t\n\n").into(),
            windows_text.clone().into(),
            encode(u16::to_le_bytes),
            encode(u16::to_be_bytes),
        ] {
            assert_eq!(parse_keys(bytes.clone()).unwrap(), [KEY.as_bytes()], "{bytes:?}");
        }
    }

    #[test]
    fn keys_keep_order_and_case() {
        let keys = [KEY.to_lowercase(), KEY.to_uppercase()];
        assert_eq!(parse_keys(keys.join("\r\n").into()).unwrap(), keys.map(Vec::from));
    }

    #[test]
    fn binary_file_is_one_key() {
        for start in [[0x80, b'\n'], [0xff, 0xfe]] {
            let bytes = [&start[..], KEY.as_bytes(), b" \n"].concat();
            assert_eq!(parse_keys(bytes.clone()).unwrap(), [bytes]);
        }
    }

    #[test]
    fn unusable_key_files_are_rejected_with_cause() {
        for text in [
            "",
            "\n",
            "# only a comment, of some length",
            "short",
            &format!("{KEY}\nshort"),
        ] {
            let error = parse_keys(text.into()).unwrap_err();
            assert!(error.to_string().contains("at least 16 bytes"), "{text:?}");
        }
        for (path, cause) in [
            ("/missing", "No such file"),
            ("/", "directory"),
            ("/dev/zero", "longer than"),
        ] {
            let flags = parse_flags(&["10.0.0.5", "--key-file", path]).unwrap();
            let error = format!("{:#}", flags.read_keys().unwrap_err());
            assert!(error.starts_with(&format!("--key-file {path}: ")) && error.contains(cause));
        }
    }

    #[test]
    fn printed_pod_repeats_flags() {
        for line in [
            "10.0.0.5",
            "fd00::a --metrics-port 0",
            "--check-port 8443,9345 10.0.0.5 --check-port 443",
            "fd00::a,10.0.0.5 --port 8443 --metrics-port 9000 --metrics-address ::1 --log-level info,kube=debug \
             --log-format json",
        ] {
            let arguments: Vec<&str> = line.split_whitespace().collect();
            let given = parse_flags(&arguments).unwrap();
            let (pod, printed) = print_pod(&[&arguments[..], &["--print-pod"]].concat());
            assert_eq!(format!("{printed:?}"), format!("{given:?}"));

            let probe = &pod.spec.unwrap().containers[0].readiness_probe;
            assert_eq!(probe.is_some(), given.metrics_port != 0);
        }
    }

    #[test]
    fn printed_pod_mounts_each_file_at_its_flag() {
        let paths = ["/etc/a key: #1", "/etc/\"client\".crt", "/etc/{client}.key"];
        let [key_file, client_cert, client_key] = paths;
        let (pod, flags) = print_pod(&[
            "10.0.0.5",
            "--image=registry:5000/agent:1",
            &format!("--key-file={key_file}"),
            &format!("--client-cert={client_cert}"),
            &format!("--client-key={client_key}"),
        ]);
        let spec = pod.spec.unwrap();
        assert_eq!(spec.containers[0].image.as_deref(), Some("registry:5000/agent:1"));

        let host_paths = [flags.key_file, flags.client_cert, flags.client_key].map(|path| {
            let mount = spec.containers[0]
                .volume_mounts
                .iter()
                .flatten()
                .find(|mount| path == Some((&mount.mount_path).into()))
                .unwrap();
            let volume = spec.volumes.iter().flatten().find(|volume| volume.name == mount.name);
            volume.unwrap().host_path.clone().unwrap().path
        });
        assert_eq!(host_paths, paths);

        let relative = parse_flags(&["10.0.0.5", "--key-file=key"]).unwrap().pod_manifest();
        assert!(relative.unwrap_err().to_string().contains("absolute path"));
    }
}
