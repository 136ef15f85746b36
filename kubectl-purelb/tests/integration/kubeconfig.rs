//! Where the plugin looks for the kubeconfig on Windows.

use std::fs;

use kubectl_purelb::cluster::kubeconfig::find_windows_home;

#[test]
fn first_windows_home_with_a_kubeconfig_wins() {
    let root = std::env::temp_dir().join(format!("purelb-homes-{}", std::process::id()));
    let variable = |name: &str| match name {
        "HOMEPATH" => Some("/user".to_owned()),
        _ => Some(root.join(name).display().to_string()),
    };
    assert_eq!(find_windows_home(variable), None);

    for home in ["USERPROFILE", "HOMEDRIVE/user", "HOME"].map(|name| root.join(name)) {
        fs::create_dir_all(home.join(".kube")).unwrap();
        fs::write(home.join(".kube/config"), "").unwrap();
        assert_eq!(find_windows_home(variable), Some(home));
    }
    fs::remove_dir_all(root).unwrap();
}
