use super::*;

const CERTS_DIR: &str = "/etc/containerd/certs.d";
const DROP_IN: &str = "/etc/containerd/conf.d/nvidia.toml";
/// The output of `nvidia-ctk runtime configure`.
const NVIDIA: &str = "version = 2\n[plugins.\"io.containerd.grpc.v1.cri\".containerd.runtimes.nvidia]\n  \
    runtime_type = \"io.containerd.runc.v2\"\n";

fn settings(version: &str, files: &[(&str, &str)]) -> ContainerdSettings {
    let host = HostRoot::new("/nonexistent".into());
    let read = |path: &Path| {
        let mut files = files.iter();
        let file = files.find(|(there, _)| Path::new(there) == path);
        Ok(file.map(|(_, text)| (*text).to_owned()))
    };
    ContainerdSettings::read(&host, ProgramVersion::find(version).as_ref(), read).unwrap()
}

impl ContainerdSettings {
    fn with_directory(&self, directory: &str) -> Result<(PathBuf, String), PlanError> {
        let changed = self.with(ContainerdKey::ConfigPath(directory))?;
        Ok(changed.changed_files(self).remove(0))
    }
}

#[test]
fn discard_is_set_in_the_file_that_takes_precedence() {
    let keeps =
        format!("{NVIDIA}[plugins.\"io.containerd.grpc.v1.cri\".containerd]\n{DISCARD} = false\n");
    let main = main("");
    let key = ContainerdKey::DiscardUnpackedLayers(true);
    for version in ["", "1.7.24", "2.1.9", "2.3.0"] {
        let before = settings(version, &[(CONFIG, &main), (DROP_IN, &keeps)]);
        let after = before.with(key).unwrap();
        assert_eq!(after.with(key).unwrap().changed_files(&after), []);
        let [(path, text)] = &after.changed_files(&before)[..] else {
            panic!("{version}");
        };
        assert_eq!(path, Path::new(DROP_IN), "{version}");
        assert_eq!(edit::unset(text).unwrap(), keeps);
    }
}

/// A main file of version 2 that imports [`DROP_IN`], with more settings in `registry` of the CRI
/// plugin.
fn main(registry: &str) -> String {
    format!(
        "version = 2\nimports = [{DROP_IN:?}]\n[plugins.\"io.containerd.grpc.v1.cri\"]\n  sandbox_image = \"a\"\n\
         [plugins.\"io.containerd.grpc.v1.cri\".registry]\n{registry}"
    )
}

#[test]
fn a_drop_in_replaces_the_section_in_1_x_and_is_merged_in_2_x() {
    let main = main("config_path = \"/srv/hosts\"\n");
    let files = [(CONFIG, main.as_str()), (DROP_IN, NVIDIA)];
    for version in ["1.6.20", "1.7.24"] {
        let settings = settings(version, &files);
        assert!(settings.directories().unwrap().is_empty(), "{version}");
        let (path, text) = settings.with_directory(CERTS_DIR).unwrap();
        assert_eq!(path, Path::new(DROP_IN), "{version}");
        assert!(text.starts_with(NVIDIA), "{text}");
    }
    for version in ["2.0.0", "2.1.9", "2.2.1", "2.3.0", "3.0.0"] {
        let found = settings(version, &files).directories().unwrap();
        assert_eq!(found, [Path::new("/srv/hosts")], "{version}");
    }
    let unknown = settings("", &files).directories().unwrap_err().to_string();
    assert!(unknown.contains("on the host itself"), "{unknown}");
}

#[test]
fn legacy_mirrors_apply_where_they_are_merged() {
    let main = main(
        "[plugins.\"io.containerd.grpc.v1.cri\".registry.mirrors.\"docker.io\"]\nendpoint = []\n",
    );
    let files = [(CONFIG, main.as_str()), (DROP_IN, NVIDIA)];
    assert_eq!(settings("1.7.24", &files).excluding().unwrap(), None);
    let found = settings("2.1.9", &files).excluding().unwrap();
    assert_eq!(found, Some("registry.mirrors"));
}

#[test]
fn tls_of_registries_excludes_host_files_in_1_x_only() {
    let main = main(
        "[plugins.\"io.containerd.grpc.v1.cri\".registry.configs.\"a.example\".tls]\nca_file = \"/a\"\n",
    );
    let files = [(CONFIG, main.as_str())];
    let found = settings("1.7.24", &files).excluding().unwrap();
    assert_eq!(found, Some("registry.configs.*.tls"));
    assert_eq!(settings("2.1.9", &files).excluding().unwrap(), None);
}

#[test]
fn the_key_comes_into_a_file_that_containerd_reads() {
    let files = [(CONFIG, "version = 3\n"), (DROP_IN, "version = 3\n")];
    for version in ["", "2.1.9", "2.2.1", "2.4.0"] {
        let (path, _) = settings(version, &files).with_directory(CERTS_DIR).unwrap();
        assert_eq!(path, Path::new(CONFIG), "{version}");
    }
}

#[test]
fn every_version_of_the_form_can_have_the_key() {
    for (text, tables) in [
        ("#root = \"/a\"\n", 2),
        ("version = 1\n[plugins.cri]\n  a = 1\n", 2),
        ("version = 2\n", 1),
        ("version = 3\n", 1),
        ("version = 4\n", 1),
        ("version = 9\n", 1),
    ] {
        let files = [(CONFIG, text)];
        let (_, edited) = settings("", &files).with_directory(CERTS_DIR).unwrap();
        assert!(edited.starts_with(text), "{edited}");
        assert_eq!(edited.matches("config_path").count(), tables, "{edited}");
        let found = settings("", &[(CONFIG, edited.as_str())]);
        assert_eq!(
            found.directories().unwrap(),
            [Path::new(CERTS_DIR)],
            "{edited}"
        );
    }
}

#[test]
fn settings_of_2_x_in_a_file_without_a_version_stay() {
    let text = "[plugins.\"io.containerd.cri.v1.images\".registry.headers]\n  a = [\"b\"]\n";
    // The old name of the plugin would replace them.
    let settings = settings("2.3.0", &[(CONFIG, text)]);
    let (_, edited) = settings.with_directory(CERTS_DIR).unwrap();
    assert!(!edited.contains("plugins.cri"), "{edited}");
}

#[test]
fn patterns_of_imports() {
    for (pattern, name, is_match) in [
        ("*.toml", "a.toml", true),
        ("*.toml", "a.toml.bak", false),
        ("a*b*c", "aXbYc", true),
        ("a*b*c", "ac", false),
        ("ab*ba", "aba", false),
    ] {
        let parts: Vec<_> = pattern.split('*').collect();
        assert_eq!(matches_glob(name, &parts), is_match, "{pattern} {name}");
    }
    let host = HostRoot::new("/nonexistent".into());
    for pattern in ["/etc/*/a.toml", "conf.d/[ab].toml"] {
        assert!(matching(&host, Path::new(CONFIG), pattern).is_err());
    }
    let relative = matching(&host, Path::new(CONFIG), "more.toml").unwrap();
    assert_eq!(relative, [Path::new("/etc/containerd/more.toml")]);
}
