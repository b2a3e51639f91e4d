//! `polyfs settings`: shows and changes the cluster's settings.

pub(crate) mod change;

use anyhow::bail;
use polyfs_cli_support::format::table;
use polyfs_cli_support::output::{self, usage};
use polyfs_command_line::{CommonOptions, SettingsCommand};
use polyfs_master::operator::{Answer, Order, Request};
use polyfs_master::settings::{self, SettingLine};
use polyfs_schema::messages::SettingHelp;
use serde_json::json;

use crate::cluster::admin::{OTHER_ANSWER, ask, order};
use crate::terminal::outcome::print;
use crate::terminal::prompt::{Confirmation, confirm};
use crate::webhook;

/// `polyfs settings`. What is wrong with a name or a value is said before anybody is asked.
pub(crate) fn run(command: &SettingsCommand) -> anyhow::Result<()> {
    match command {
        SettingsCommand::Get { name, common } => show_settings(name.as_deref(), common),
        SettingsCommand::Test { common, .. } => webhook::test(common),
        SettingsCommand::Set {
            name,
            value,
            common,
            ..
        } if name == settings::WEBHOOK => webhook::set(common, value),
        SettingsCommand::Set {
            name,
            value,
            yes,
            common,
        } => {
            let value = change::normalize(name, value).map_err(usage)?;
            if change::can_be_risky(name) {
                confirm_change(common, name, &value, *yes)?;
            }
            let (done, name) = (format!("{name} is {value}"), name.clone());
            order(common, Order::Set { name, value }, &done)
        }
    }
}

/// Warns of a risky change, and fails if a user at a terminal declines it.
fn confirm_change(
    options: &CommonOptions,
    name: &str,
    value: &str,
    yes: bool,
) -> anyhow::Result<()> {
    let Answer::Settings(current) = ask(options, &Request::Settings)? else {
        bail!(OTHER_ANSWER);
    };
    if let Some(risk) = change::risk(&current, name, value) {
        output::notice(&format!("warning: {risk}"));
        if !yes && confirm(&format!("Set {name} to {value}?"))? == Confirmation::No {
            bail!("cancelled; {name} is unchanged");
        }
    }
    Ok(())
}

fn show_settings(name: Option<&str>, options: &CommonOptions) -> anyhow::Result<()> {
    name.map_or(Ok(()), settings::check_name).map_err(usage)?;
    let Answer::Settings(mut lines) = ask(options, &Request::Settings)? else {
        bail!(OTHER_ANSWER);
    };
    if name.is_none_or(|name| name == settings::WEBHOOK) {
        lines.push(webhook::setting(options)?);
    }
    lines.retain(|line| name.is_none_or(|name| line.name == name));
    let mut table = table(&["name", "value", "default", "meaning"]);
    for line in &lines {
        table.add_row([
            &line.name,
            &line.value,
            &line.default,
            &SettingHelp::decode(&line.help).to_string(),
        ]);
    }
    let text = match &lines[..] {
        [only] => only.value.clone(),
        _ => table.to_string(),
    };
    let field = |line: &SettingLine| {
        let about = json!({ "value": line.value, "default": line.default, "help": line.help });
        (line.name.clone(), about)
    };
    print(options, &lines.iter().map(field).collect(), &text)
}
