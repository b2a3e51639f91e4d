//! The volume options of Docker and of CSI, and the commands that apply them.

use std::collections::BTreeMap;

use anyhow::{Result, bail, ensure};

/// The option's name, and a key of `polyfs volume list --json`.
pub const EXCLUSIVE: &str = "exclusive";
const SNAPSHOT_DIR: &str = "snapshot-dir";
/// The option that keeps a replica on the writer's host.
pub const LOCAL: &str = "local";
const NOTIFY: &str = "notify";
/// The option that stands for several others.
pub const PRESET: &str = "for";
/// What the preset `database` stands for. Options that are given override these.
pub const DATABASE: [(&str, &str); 3] =
    [(EXCLUSIVE, "true"), (LOCAL, "true"), ("timeout", "never")];
/// The driver options, each a flag of `polyfs volume create`.
const OPTIONS: [&str; 17] = [
    "size",
    "files",
    "uid",
    "gid",
    "mode",
    "metadata",
    EXCLUSIVE,
    "schedule",
    "erasure-after",
    "snapshot-limit",
    SNAPSHOT_DIR,
    "replicas",
    "disks",
    LOCAL,
    "timeout",
    NOTIFY,
    PRESET,
];
/// The option that names a volume or snapshot to clone.
pub const FROM: &str = "from";
/// The options that describe the root.
pub const ROOT_KEYS: [&str; 3] = ["uid", "gid", "mode"];

/// Whether the option has a value that turns it on. Only a clear "no" does not.
pub fn asks_for_exclusive(value: Option<&String>) -> bool {
    value.is_some_and(|value| {
        let value = value.trim().to_ascii_lowercase();
        !["false", "f", "no", "n", "off", "0"].contains(&value.as_str())
    })
}

/// Whether the value of [`PRESET`] names the preset `database`.
pub fn is_database(value: &str) -> bool {
    value.eq_ignore_ascii_case("database")
}

/// Whether a volume's options, which `get` looks up, ask for an exclusive volume, by that option or by a preset.
pub fn imply_exclusive<'a>(get: impl Fn(&str) -> Option<&'a str>) -> bool {
    match get(EXCLUSIVE) {
        Some(value) => asks_for_exclusive(Some(&value.into())),
        None => get(PRESET).is_some_and(is_database),
    }
}

/// The arguments of the command that creates or clones a volume.
pub fn create_command(name: &str, options: &BTreeMap<String, String>) -> Result<Vec<String>> {
    let mut options = options.clone();
    let source = options.remove(FROM);
    if source.is_some()
        && let Some(key) = ROOT_KEYS.into_iter().find(|key| options.contains_key(*key))
    {
        bail!(
            "the option {key} cannot be combined with {FROM}: a clone keeps the owner and mode of its source"
        );
    }
    let verb = if source.is_some() { "clone" } else { "create" };
    let mut words = Vec::from(["volume", verb, "--json"].map(String::from));
    words.extend(flags(&options)?);
    words.push("--".into());
    words.extend(source);
    words.push(name.into());
    Ok(words)
}

/// The arguments of the command that applies the options of a clone to it again.
pub fn set_command(name: &str, options: &BTreeMap<String, String>) -> Result<Vec<String>> {
    let mut options = options.clone();
    options.remove(FROM);
    let mut words = Vec::from(["volume", "set", "--json"].map(String::from));
    words.extend(flags(&options)?);
    words.extend(["--", name].map(String::from));
    Ok(words)
}

/// Fails unless `key` names an option. The error does not offer those in `withheld`.
pub fn check_key(key: &str, withheld: &[&str]) -> Result<()> {
    let key = key.replace('_', "-");
    let all = OPTIONS.into_iter().chain([FROM]);
    let offered = Vec::from_iter(all.filter(|name| !withheld.contains(name)));
    ensure!(
        offered.contains(&key.as_str()),
        "unknown volume option {key:?}; the options are {}",
        offered.join(", ")
    );
    Ok(())
}

fn flags(options: &BTreeMap<String, String>) -> Result<Vec<String>> {
    let flag = |(key, value): (&String, &String)| {
        check_key(key, &[])?;
        let key = key.replace('_', "-");
        // `-o exclusive` has an empty value.
        Ok(
            match [EXCLUSIVE, SNAPSHOT_DIR, LOCAL, NOTIFY].contains(&key.as_str())
                && value.is_empty()
            {
                true => format!("--{key}"),
                false => format!("--{key}={value}"),
            },
        )
    };
    options.iter().map(flag).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_cannot_set_another_flag() {
        let flag = |key: &str, value: &str| flags(&BTreeMap::from([(key.into(), value.into())]));
        assert_eq!(flag("size", "--help").unwrap(), ["--size=--help"]);
        assert_eq!(
            flag("metadata", "deferred").unwrap(),
            ["--metadata=deferred"]
        );
        assert_eq!(
            flag("schedule", "1h:24,1d:7").unwrap(),
            ["--schedule=1h:24,1d:7"]
        );
        assert_eq!(flag("erasure_after", "7d").unwrap(), ["--erasure-after=7d"]);
        assert_eq!(
            flag("snapshot_limit", "5Gi").unwrap(),
            ["--snapshot-limit=5Gi"]
        );
        assert_eq!(flag("exclusive", "").unwrap(), ["--exclusive"]);
        assert_eq!(flag("exclusive", "false").unwrap(), ["--exclusive=false"]);
        assert_eq!(flag("snapshot-dir", "").unwrap(), ["--snapshot-dir"]);
        assert_eq!(flag("snapshot_dir", "off").unwrap(), ["--snapshot-dir=off"]);
        assert_eq!(flag("local", "").unwrap(), ["--local"]);
        assert_eq!(flag("replicas", "all").unwrap(), ["--replicas=all"]);
        assert_eq!(flag("disks", "ssd").unwrap(), ["--disks=ssd"]);
        let error = flag("config", "file").unwrap_err().to_string();
        assert!(error.contains("size, files, uid, gid, mode"), "{error}");
    }

    #[test]
    fn from_makes_a_clone() {
        let command = |key: &str| {
            create_command(
                "new",
                &[(FROM.into(), "db@monday".into()), (key.into(), "7".into())].into(),
            )
        };
        assert_eq!(
            command("files").unwrap().join(" "),
            "volume clone --json --files=7 -- db@monday new"
        );
        assert!(
            command("uid")
                .unwrap_err()
                .to_string()
                .contains("uid cannot be combined")
        );
    }

    #[test]
    fn only_a_true_value_asks_for_an_exclusive_volume() {
        let asks = |value: &str| asks_for_exclusive(Some(&value.into()));
        assert_eq!(["", "true", "Yes"].map(asks), [true; 3]);
        assert_eq!(["false", "OFF", "0"].map(asks), [false; 3]);
        assert!(!asks_for_exclusive(None));
    }

    #[test]
    fn the_preset_asks_for_an_exclusive_volume_unless_an_option_overrides_it() {
        let asks = |options: &[(&str, &'static str)]| {
            imply_exclusive(|key| Some(options.iter().find(|it| it.0 == key)?.1))
        };
        assert!(asks(&[(PRESET, "Database")]) && asks(&[(EXCLUSIVE, "")]));
        assert!(!asks(&[(PRESET, "database"), (EXCLUSIVE, "false")]));
        assert!(!asks(&[(PRESET, "web")]) && !asks(&[]));
    }
}
