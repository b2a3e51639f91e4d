//! Finds a volume's options in the Compose files that a container was created from.
//!
//! Compose passes the options of an existing volume neither to the driver nor to the container. It only labels the
//! container with the paths of its files.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use serde_yaml_ng::Value as Yaml;

use crate::declared::{Options, add_option, unix_ms};
use crate::options::{EXCLUSIVE, PRESET, imply_exclusive};

const FILE_BYTES_MAX: u64 = 1 << 20;
/// The most files that are read through `include` for each file of the project. This also ends cycles.
const INCLUDES_MAX: usize = 64;
/// The keys of a volume in the Compose specification, apart from extensions.
const VOLUME_KEYS: [&str; 5] = ["name", "driver", "driver_opts", "external", "labels"];

/// A Compose container's use of one volume.
pub(super) struct VolumeUse {
    volume: String,
    pub(super) project: String,
    service: String,
    /// Where the container mounts the volume.
    targets: Vec<String>,
    /// The project's files on the host. Later ones override earlier ones.
    files: Vec<ComposeFile>,
}

/// A Compose file on the host.
struct ComposeFile {
    path: PathBuf,
    /// The project directory, against which its `include` paths are resolved.
    directory: PathBuf,
}

/// An entry of the top-level `volumes`, merged from all files.
#[derive(Default)]
struct Declaration {
    name: Option<String>,
    options: BTreeMap<String, String>,
    /// False if the project leaves its options to others, and `None` if only a service names it.
    is_own: Option<bool>,
    /// Whether the service mounts it where the container has the volume.
    is_at_target: bool,
}

/// The content of a project's files.
#[derive(Default)]
struct Project {
    declarations: BTreeMap<String, Declaration>,
    /// When the last of them was changed, since the Unix epoch.
    modified_ms: u64,
    /// Why some were not read, or not understood.
    errors: Vec<String>,
}

impl VolumeUse {
    /// `config` is the engine's `config.v2.json`. `None` unless Compose created the container, and it has the volume.
    pub(super) fn of(config: &serde_json::Value, volume: &str) -> Option<Self> {
        let label =
            |name: &str| config["Config"]["Labels"][format!("com.docker.compose.{name}")].as_str();
        let mounts = config["MountPoints"].as_object()?.iter();
        let targets: Vec<_> = mounts
            .filter(|(_, mount)| mount["Name"] == volume)
            .map(|(target, _)| target.clone())
            .collect();
        let directory = Path::new(label("project.working_dir")?);
        let files = label("project.config_files")?.split(',');
        let file = |path| ComposeFile {
            path: directory.join(path),
            directory: directory.into(),
        };
        let found = Self {
            volume: volume.into(),
            project: label("project")?.into(),
            service: label("service")?.into(),
            targets,
            files: files.map(file).collect(),
        };
        (!found.targets.is_empty()).then_some(found)
    }

    /// Reads the files below `host_root`, and warns of each that may hide the option.
    pub(super) fn asks_for_exclusive(&self, host_root: &Path) -> bool {
        let project = self.read_all(host_root);
        project.errors.iter().for_each(|reason| self.warn(reason));
        let mut matching = project
            .declarations
            .iter()
            .filter(|(key, declaration)| self.matches(key, declaration))
            .map(|(_, declaration)| &declaration.options);
        matching.any(|options| {
            let get = |key: &str| options.get(key).map(String::as_str);
            let deciding = get(EXCLUSIVE).or(get(PRESET));
            let has_variable = deciding.is_some_and(|value| value.contains('$'));
            if has_variable {
                self.warn("its value has a variable");
            }
            !has_variable && imply_exclusive(get)
        })
    }

    /// The volume's options, and when the files were last changed. `None` unless all of them are understood, because
    /// an option that is missing here returns to its default.
    pub(super) fn options(&self, host_root: &Path) -> Option<(Options, u64)> {
        let project = Some(self.read_all(host_root)).filter(|it| it.errors.is_empty())?;
        let (_, found) = project
            .declarations
            .iter()
            .find(|(key, it)| self.matches(key, it) && it.is_own == Some(true))?;
        let mut options = Options::new();
        for (key, value) in &found.options {
            add_option(&mut options, key, (!value.contains('$')).then_some(value));
        }
        Some((options, project.modified_ms))
    }

    fn read_all(&self, host_root: &Path) -> Project {
        let mut project = Project::default();
        for file in &self.files {
            self.read(host_root, file, &mut 0, &mut project);
        }
        project
    }

    /// Merges the files that `file` includes, and then its own declarations. `count` counts the included files.
    fn read(&self, host_root: &Path, file: &ComposeFile, count: &mut usize, project: &mut Project) {
        let path = file.path.display();
        let (yaml, modified_ms) = match load(host_root, &file.path) {
            Ok(loaded) => loaded,
            Err(error) => return project.errors.push(format!("cannot read {path}: {error}")),
        };
        if !is_understood(&yaml) {
            let error = format!("{path} does not follow the Compose specification");
            project.errors.push(error);
        }
        let entries = yaml["include"].as_sequence().into_iter().flatten();
        for next in entries.flat_map(|entry| included(entry, &file.directory)) {
            *count += 1;
            if *count == INCLUDES_MAX + 1 {
                project
                    .errors
                    .push(format!("more than {INCLUDES_MAX} files are included"));
            }
            if *count > INCLUDES_MAX {
                break;
            }
            self.read(host_root, &next, count, project);
        }
        project.modified_ms = project.modified_ms.max(modified_ms);
        self.merge(&yaml, &mut project.declarations);
    }

    fn merge(&self, file: &Yaml, declarations: &mut BTreeMap<String, Declaration>) {
        for (key, volume) in file["volumes"].as_mapping().into_iter().flatten() {
            let entry = declarations.entry(text(key).unwrap_or_default());
            let entry = entry.or_default();
            let options = &volume["driver_opts"];
            if is_replaced(volume) || is_replaced(options) {
                entry.options.clear();
            }
            entry.is_own = match volume.get("external") {
                Some(value) => Some(text(value).as_deref() == Some("false")),
                None => entry.is_own.or(Some(true)),
            };
            entry.name = text(&volume["name"]).or(entry.name.take());
            for (key, value) in options.as_mapping().into_iter().flatten() {
                let key = text(key).unwrap_or_default();
                match text(value).filter(|_| !has_tag(value, "reset")) {
                    Some(value) => entry.options.insert(key, value),
                    None => entry.options.remove(&key),
                };
            }
        }
        let mounts = file["services"][&self.service]["volumes"].as_sequence();
        for (source, target) in mounts.into_iter().flatten().filter_map(source_and_target) {
            if self.targets.iter().any(|it| Path::new(it) == target) {
                declarations.entry(source.into()).or_default().is_at_target = true;
            }
        }
    }

    fn matches(&self, key: &str, declaration: &Declaration) -> bool {
        match &declaration.name {
            // The variables of the shell that ran Compose are unknown here.
            Some(name) if name.contains('$') => declaration.is_at_target,
            Some(name) => *name == self.volume,
            None => format!("{}_{key}", self.project) == self.volume,
        }
    }

    fn warn(&self, reason: &str) {
        let (volume, project) = (&self.volume, &self.project);
        tracing::warn!(
            volume,
            project,
            reason,
            "cannot tell whether the Compose file has the option `exclusive`; if it does, run `polyfs volume set {volume} --exclusive`"
        );
    }
}

/// The files of one `include` entry, in the short or the long syntax. `directory` is that of the including project.
fn included(entry: &Yaml, directory: &Path) -> Vec<ComposeFile> {
    let paths = entry.get("path").unwrap_or(entry);
    let paths = paths
        .as_sequence()
        .map_or(std::slice::from_ref(paths), Vec::as_slice);
    let paths = Vec::from_iter(paths.iter().filter_map(text).map(|it| directory.join(it)));
    let directory = match text(&entry["project_directory"]) {
        Some(own) => directory.join(own),
        None => paths
            .first()
            .and_then(|main| main.parent())
            .unwrap_or(directory)
            .into(),
    };
    let file = |path| ComposeFile {
        path,
        directory: directory.clone(),
    };
    paths.into_iter().map(file).collect()
}

/// Returns the modification time too.
fn load(host_root: &Path, path: &Path) -> Result<(Yaml, u64)> {
    let file = open(host_root, path)?;
    let metadata = file.metadata()?;
    ensure!(
        metadata.is_file() && metadata.len() <= FILE_BYTES_MAX,
        "it is not a regular file of at most {FILE_BYTES_MAX} bytes"
    );
    let modified_ms = unix_ms(metadata.modified()?);
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    // The parser's message could quote a password.
    let parsed = serde_yaml_ng::from_slice(&bytes).and_then(|mut yaml: Yaml| {
        apply_merges(&mut yaml)?;
        Ok((yaml, modified_ms))
    });
    parsed.map_err(|_| anyhow::anyhow!("it is not one valid YAML document"))
}

/// Resolves `<<` from the inside out. The library resolves one level, but a merged mapping may merge another.
fn apply_merges(yaml: &mut Yaml) -> serde_yaml_ng::Result<()> {
    match yaml {
        Yaml::Mapping(mapping) => {
            mapping.values_mut().try_for_each(apply_merges)?;
            match mapping.contains_key("<<") {
                true => yaml.apply_merge(),
                false => Ok(()),
            }
        }
        Yaml::Sequence(items) => items.iter_mut().try_for_each(apply_merges),
        Yaml::Tagged(tagged) => apply_merges(&mut tagged.value),
        _ => Ok(()),
    }
}

/// Whether every part that can give a volume an option has a known form.
fn is_understood(file: &Yaml) -> bool {
    fn all(value: &Yaml, is_known: impl Fn(&str, &Yaml) -> bool) -> bool {
        let mut entries = value.as_mapping().into_iter().flatten();
        (value.is_null() || value.is_mapping() || has_tag(value, "reset"))
            && entries.all(|(key, it)| text(key).is_some_and(|key| is_known(&key, it)))
    }
    let is_option = |_: &str, value: &Yaml| text(value).is_some() || has_tag(value, "reset");
    let is_field = |key: &str, value: &Yaml| match key {
        "driver_opts" => all(value, is_option),
        _ => VOLUME_KEYS.contains(&key) || key.starts_with("x-"),
    };
    let has_files = |entry| !included(entry, Path::new("")).is_empty();
    let includes = file["include"].as_sequence();
    file.is_mapping()
        && includes.map_or(file["include"].is_null(), |it| it.iter().all(has_files))
        && all(&file["volumes"], |_, volume| all(volume, is_field))
}

/// Resolves absolute symbolic links as the host does, which needs Linux 5.6.
fn open(host_root: &Path, path: &Path) -> std::io::Result<File> {
    let flags = OFlag::O_RDONLY | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
    let how = OpenHow::new().flags(flags);
    let how = how.resolve(ResolveFlag::RESOLVE_IN_ROOT);
    if let Ok(descriptor) = openat2(File::open(host_root)?, path, how) {
        return Ok(descriptor.into());
    }
    let path = host_root.join(path.strip_prefix("/").unwrap_or(path));
    let mut options = File::options();
    options.read(true).custom_flags(flags.bits()).open(path)
}

fn has_tag(value: &Yaml, tag: &str) -> bool {
    matches!(value, Yaml::Tagged(tagged) if tagged.tag == tag)
}

/// Whether the value discards what earlier files have set.
fn is_replaced(value: &Yaml) -> bool {
    has_tag(value, "reset") || has_tag(value, "override")
}

fn text(value: &Yaml) -> Option<String> {
    match value {
        Yaml::String(text) => Some(text.clone()),
        Yaml::Bool(flag) => Some(flag.to_string()),
        Yaml::Number(number) => Some(number.to_string()),
        Yaml::Tagged(tagged) => text(&tagged.value),
        Yaml::Null | Yaml::Sequence(_) | Yaml::Mapping(_) => None,
    }
}

/// Parses a service's mount, in the short or the long syntax.
fn source_and_target(mount: &Yaml) -> Option<(&str, &Path)> {
    let (source, target) = match mount.as_str() {
        Some(short) => {
            let mut parts = short.split(':');
            (parts.next(), parts.next())
        }
        None => (mount["source"].as_str(), mount["target"].as_str()),
    };
    source.zip(target.map(Path::new))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use serde_json::json;

    use super::*;

    const ASKS: &str = "volumes: {db: {driver_opts: {exclusive: 'true'}}}";

    fn container(volume: &str, files: &str) -> serde_json::Value {
        json!({
            "MountPoints": {"/data": {"Name": volume}},
            "Config": {"Labels": {
                "com.docker.compose.project": "shop",
                "com.docker.compose.service": "postgres",
                "com.docker.compose.project.working_dir": "/",
                "com.docker.compose.project.config_files": files,
            }},
        })
    }

    fn asks(volume: &str, files: &[&str]) -> bool {
        let root = tempfile::tempdir().unwrap();
        let mut paths = Vec::new();
        for (index, text) in files.iter().enumerate() {
            fs::write(root.path().join(index.to_string()), text).unwrap();
            paths.push(format!("/{index}"));
        }
        let found = VolumeUse::of(&container(volume, &paths.join(",")), volume);
        found.unwrap().asks_for_exclusive(root.path())
    }

    #[test]
    fn only_a_true_option_of_the_same_volume_counts() {
        assert!(asks("shop_db", &[ASKS]));
        assert!(!asks("shop_web", &[ASKS]) && !asks("db", &[ASKS]));
        for (value, expected) in [("true", true), ("1", true), ("no", false), ("$X", false)] {
            let file = ASKS.replace("'true'", value);
            assert_eq!(asks("shop_db", &[&file]), expected, "{value}");
        }
        let merged = "x-safe: &safe {driver_opts: {exclusive: true}}\nvolumes: {db: {<<: *safe}}";
        assert!(asks("shop_db", &[merged]));
        assert!(VolumeUse::of(&container("other", "/0"), "db").is_none());
        assert!(VolumeUse::of(&json!({"MountPoints": {"/": {"Name": "db"}}}), "db").is_none());
    }

    #[test]
    fn a_name_with_a_variable_is_matched_by_its_mount() {
        let named = "volumes: {db: {name: moved}}";
        assert!(asks("moved", &[ASKS, named]) && !asks("shop_db", &[ASKS, named]));
        for (mount, expected) in [
            ("'db:/data/:rw'", true),
            ("{type: volume, source: db, target: /data}", true),
            ("'db:/other'", false),
        ] {
            let file = format!(
                "services: {{postgres: {{volumes: [{mount}]}}}}\nvolumes: {{db: {{name: $NAME}}}}"
            );
            assert_eq!(asks("moved", &[ASKS, &file]), expected, "{mount}");
        }
    }

    #[test]
    fn options_are_known_only_from_all_files_and_without_variables() {
        let root = tempfile::tempdir().unwrap();
        let text = "volumes: {db: {driver_opts: {size: $SIZE, erasure_after: 7d, files: 5}}}";
        fs::write(root.path().join("a"), text).unwrap();
        let options =
            |files| VolumeUse::of(&container("shop_db", files), "shop_db")?.options(root.path());
        assert_eq!(
            json!(options("/a").unwrap().0),
            json!({"size": [], "erasure-after": ["7d"], "files": ["5"]})
        );
        assert!(options("/a,/absent").is_none());
        fs::write(root.path().join("b"), "volumes: {db: {external: true}}").unwrap();
        assert!(options("/b").is_none());
    }

    #[test]
    fn a_later_file_overrides_an_earlier_one() {
        for (volume, expected) in [
            ("", true),
            ("{driver_opts: {size: 1G}}", true),
            ("{driver_opts: {exclusive: 'false'}}", false),
            ("{driver_opts: {exclusive: 'false', for: database}}", false),
            ("{driver_opts: !override {for: database}}", true),
            ("{driver_opts: {exclusive: !reset 'true'}}", false),
            ("{driver_opts: !override {size: 1G}}", false),
            ("!override {driver_opts: {exclusive: 'true'}}", true),
        ] {
            let later = format!("volumes:\n  db: {volume}");
            assert_eq!(asks("shop_db", &[ASKS, &later]), expected, "{volume}");
        }
    }

    #[test]
    fn included_files_are_read_relative_to_their_project() {
        let root = tempfile::tempdir().unwrap();
        fs::create_dir(root.path().join("db")).unwrap();
        for (path, text) in [
            ("db/asks.yml", ASKS),
            ("db/nested.yml", "include: [asks.yml]"),
            ("db/off.yml", &ASKS.replace("true", "false")),
            ("outer.yml", "include: [asks.yml]"),
            ("cycle.yml", "include: [db/asks.yml, cycle.yml, cycle.yml]"),
        ] {
            fs::write(root.path().join(path), text).unwrap();
        }
        for (entries, expected) in [
            ("db/asks.yml", true),
            ("{path: ./db/nested.yml}", true),
            ("{path: [db/off.yml, db/asks.yml]}", true),
            ("{path: [db/asks.yml, db/off.yml]}", false),
            ("outer.yml", false),
            ("{path: outer.yml, project_directory: db}", true),
            ("absent.yml, {}, 7, /db/asks.yml", true),
            ("cycle.yml", true),
        ] {
            fs::write(
                root.path().join("main.yml"),
                format!("include: [{entries}]"),
            )
            .unwrap();
            let found = VolumeUse::of(&container("shop_db", "/main.yml"), "shop_db").unwrap();
            assert_eq!(found.asks_for_exclusive(root.path()), expected, "{entries}");
        }
    }

    #[test]
    fn unusable_files_are_skipped_and_links_stay_on_the_host() {
        for text in ["", "[", "7", "volumes: [db]", "volumes: {db: 7}"] {
            assert!(!asks("shop_db", &[text]) && asks("shop_db", &[text, ASKS]));
        }
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("real.yml"), ASKS).unwrap();
        std::os::unix::fs::symlink("/real.yml", root.path().join("link.yml")).unwrap();
        nix::unistd::mkfifo(&root.path().join("fifo"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        let config = container("shop_db", "/absent,/fifo,/,link.yml");
        let found = VolumeUse::of(&config, "shop_db").unwrap();
        assert!(found.asks_for_exclusive(root.path()));
    }

    /// The options of `shop_db` in a project with these files.
    fn options_in(files: &[&str]) -> Option<serde_json::Value> {
        let root = tempfile::tempdir().unwrap();
        let names = Vec::from_iter((0..files.len()).map(|index| index.to_string()));
        for (name, text) in names.iter().zip(files) {
            fs::write(root.path().join(name), text).unwrap();
        }
        let found = VolumeUse::of(&container("shop_db", &names.join(",")), "shop_db").unwrap();
        Some(json!(found.options(root.path())?.0))
    }

    #[test]
    fn anchors_merge_at_every_level_and_the_earlier_one_wins() {
        let file = "
x-a: &a {size: a, files: a}
x-b: &b {<<: *a, files: b, timeout: b}
x-c: &c {size: c, disks: c}
x-d: &d {<<: *c}
x-volume: &volume {driver_opts: {<<: [*b, *d], timeout: own}}
x-same: &same {<<: *volume}
volumes: {db: {<<: *same}}";
        assert_eq!(
            options_in(&[file]).unwrap(),
            json!({"size": ["a"], "files": ["b"], "timeout": ["own"], "disks": ["c"]})
        );
    }

    #[test]
    fn a_file_that_is_not_understood_deletes_no_option() {
        let plain = "volumes: {db: , other: {x-note: 1, driver_opts: !reset null}}";
        assert_eq!(options_in(&[plain]), Some(json!({})));
        for text in [
            "",
            "volumes: [db]",
            "volumes: {db: 7}",
            "volumes: {db: {driver_opt: {size: 1G}}}",
            "volumes: {db: {driver_opts: $OPTIONS}}",
            "volumes: {db: {driver_opts: [size=1G]}}",
            "volumes: {db: {driver_opts: {size: }}}",
            "include: more.yml",
            "include: [{url: more.yml}]",
        ] {
            assert_eq!(options_in(&[plain, text]), None, "{text}");
        }
        let truncated = "services: {postgres: {volumes: ['db:/data']}}";
        assert_eq!(options_in(&[truncated]), None);
    }
}
