//! `polyfs backup passphrase`.

use std::path::Path;

use polyfs_cli_support::output::{self, usage};
use polyfs_command_line::backup_options::ChangePassphrase;
use serde_json::json;

use super::{Outcome, Site};
use crate::terminal::outcome::failure;
use crate::terminal::passphrase;

pub(super) fn change_passphrase(options: &ChangePassphrase) -> Outcome {
    let file = options.new_passphrase_file.as_deref();
    if file == Some(Path::new("-")) && file == options.location.passphrase_file.as_deref() {
        return Err(usage("only one passphrase can come from standard input"));
    }
    let site = Site::new(&options.location)?;
    let failed = |error| site.failure("change the passphrase of", &error);
    let repository = site.open().map_err(failed)?;
    let new = passphrase::replacement(file).map_err(|error| match output::is_usage(&error) {
        true => error,
        false => failure("refused", output::explain(&error)),
    })?;
    repository.change_passphrase(&new.into()).map_err(failed)?;
    let target = &site.target;
    let text = format!(
        "changed the passphrase of {target}; give its schedules the new one, and restart them"
    );
    Ok((json!({ "done": true }), text))
}
