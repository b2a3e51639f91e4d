//! Recovers the option `mode` that a user wrote. YAML reads an unquoted `0770` as octal, and Docker passes on `504`.

use anyhow::{Result, bail};

pub(crate) const KEY: &str = "mode";
const MODE_MAX: u16 = 0o7777;

/// How much sense a mode makes for a directory.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Sense {
    /// The owner cannot read it, or has fewer rights than others.
    None,
    /// It suits only a file.
    Some,
    /// Each class that has a right may also search it.
    Full,
}

fn sense(mode: u16) -> Sense {
    let classes @ [owner, group, others] = [6, 3, 0].map(|shift| (mode >> shift) & 7);
    if mode > MODE_MAX || owner & 4 == 0 || (group | others) & !owner != 0 {
        Sense::None
    } else if classes.iter().all(|it| *it == 0 || it & 1 == 1) {
        Sense::Full
    } else {
        Sense::Some
    }
}

/// `text` for the flag `--mode`. A bare number is octal, unless it makes more sense as a decimal one.
pub(crate) fn meant(text: &str) -> Result<String> {
    let Some(decimal) = text.parse().ok().filter(|_| !text.starts_with('0')) else {
        return Ok(text.into());
    };
    let octal = u16::from_str_radix(text, 8).map_or(Sense::None, sense);
    match (sense(decimal), octal) {
        (Sense::Full, Sense::Full) => bail!(
            "the option mode={text} is ambiguous, because YAML turns an unquoted 0{decimal:o} into {text}; write \"0{decimal:o}\" or \"0{text}\", with the quotes"
        ),
        (as_decimal, as_octal) if as_decimal > as_octal => Ok(format!("0{decimal:o}")),
        _ => Ok(text.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unquoted_mode_is_recovered_or_refused() {
        for mode in [
            0o700, 0o750, 0o755, 0o770, 0o775, 0o555, 0o644, 0o1777, 0o2770, 0o2775,
        ] {
            assert_eq!(meant(&mode.to_string()).unwrap(), format!("0{mode:o}"));
        }
        let error = meant(&0o777.to_string()).unwrap_err().to_string();
        assert!(error.contains(r#"write "0777" or "0511""#), "{error}");
    }

    #[test]
    fn a_mode_that_is_written_in_octal_stays() {
        let writable = (0..=MODE_MAX).filter(|it| it & 0o700 == 0o700);
        let others = [
            "0511", "0o504", "400", "500", "550", "555", "644", "99", "u=rwx", "",
        ];
        for text in writable
            .map(|it| format!("{it:o}"))
            .chain(others.map(String::from))
        {
            assert_eq!(meant(&text).unwrap(), text);
        }
    }
}
