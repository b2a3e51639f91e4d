//! Fetches a listing together with its final reply.
//!
//! suppaftp discards that reply, but it is where a server says that it left entries out.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    net::{SocketAddr, TcpStream},
};

use suppaftp::{FtpError, FtpResult, FtpStream, Status, types::Response};

use super::pool::connect;

const MAX_REPLY_BYTES: u64 = 64 << 10;
/// Words with which servers qualify a successful reply, such as Pure-FTPd's "Output truncated to 10000 matches" and
/// vsftpd's "Transfer done (but failed to open directory)".
const RESERVATIONS: [&str; 7] = [
    "truncat",
    "incomplete",
    "partial",
    "too many",
    "failed",
    "unable to",
    "out of memory",
];

pub(super) struct Transfer {
    pub lines: Vec<String>,
    /// The final reply, if it admits that entries are missing.
    pub reservation: Option<String>,
}

/// Runs `LIST` or `MLSD` in the current directory, `dir`. Returns `None` if the server refuses to start.
pub(super) fn fetch(ftp: &mut FtpStream, command: &str, dir: &str) -> FtpResult<Option<Transfer>> {
    let control = ftp
        .get_ref()
        .try_clone()
        .map_err(FtpError::ConnectionError)?;
    let mut data = open_data_connection(ftp, &control)?;
    // The library has read all earlier replies, so its buffer is empty.
    let mut replies = BufReader::new(&control);
    (&control)
        .write_all(format!("{command}\r\n").as_bytes())
        .map_err(FtpError::ConnectionError)?;
    match read_reply(&mut replies)? {
        (125 | 150, _) => {}
        (450 | 500..=504 | 550, _) => return Ok(None),
        reply => return Err(unexpected(reply)),
    }
    let mut bytes = Vec::new();
    data.read_to_end(&mut bytes)
        .map_err(FtpError::ConnectionError)?;
    drop(data);
    let text = match read_reply(&mut replies)? {
        (226 | 250, text) => text,
        reply => return Err(unexpected(reply)),
    };
    let lines = String::from_utf8_lossy(&bytes);
    let lines = Vec::from_iter(
        lines
            .lines()
            .filter(|line| !line.is_empty())
            .map(str::to_owned),
    );
    let reservation = admits_omissions(&text, dir, lines.len())
        .then(|| Vec::from_iter(text.split_whitespace()).join(" "));
    Ok(Some(Transfer { lines, reservation }))
}

fn admits_omissions(reply: &str, dir: &str, lines: usize) -> bool {
    // Some servers repeat the directory's name.
    let name = dir.trim_end_matches('/');
    let words = if name.is_empty() {
        reply.to_owned()
    } else {
        reply.replace(name, "")
    }
    .to_lowercase();
    let total = words
        .split_once(" matches total")
        .and_then(|(before, _)| before.rsplit([' ', '-']).next()?.parse::<usize>().ok());
    RESERVATIONS.iter().any(|word| words.contains(word)) || total.is_some_and(|total| total > lines)
}

/// Connects to the same host, whichever address the server names.
fn open_data_connection(ftp: &mut FtpStream, control: &TcpStream) -> FtpResult<TcpStream> {
    let peer = control.peer_addr().map_err(FtpError::ConnectionError)?;
    let response = match peer {
        SocketAddr::V4(_) => ftp.custom_command("PASV", &[Status::PassiveMode])?,
        SocketAddr::V6(_) => ftp.custom_command("EPSV", &[Status::ExtendedPassiveMode])?,
    };
    let port =
        passive_port(&String::from_utf8_lossy(&response.body)).ok_or(FtpError::BadResponse)?;
    connect(SocketAddr::new(peer.ip(), port)).map_err(FtpError::ConnectionError)
}

/// Parses `(|||PORT|)` or `H,H,H,H,P,P`.
fn passive_port(reply: &str) -> Option<u16> {
    if let Some((_, rest)) = reply.split_once("|||") {
        return rest.split('|').next()?.parse().ok();
    }
    reply
        .split(|c: char| !c.is_ascii_digit() && c != ',')
        .find_map(|numbers| match Vec::from_iter(numbers.split(','))[..] {
            [_, _, _, _, high, low] => {
                Some(u16::from_be_bytes([high.parse().ok()?, low.parse().ok()?]))
            }
            _ => None,
        })
}

/// Returns the code, and the text of all lines.
fn read_reply(control: &mut impl BufRead) -> FtpResult<(u32, String)> {
    let (mut control, mut text) = (control.take(MAX_REPLY_BYTES), String::new());
    loop {
        let mut line = Vec::new();
        if control
            .read_until(b'\n', &mut line)
            .map_err(FtpError::ConnectionError)?
            == 0
        {
            return Err(FtpError::ConnectionError(
                io::ErrorKind::UnexpectedEof.into(),
            ));
        }
        let line = String::from_utf8_lossy(&line);
        text += &line;
        if let Some((code, rest)) = line.split_at_checked(3)
            && rest.starts_with([' ', '\r', '\n'])
            && let Ok(code) = code.parse()
        {
            return Ok((code, text));
        }
    }
}

fn unexpected((code, text): (u32, String)) -> FtpError {
    FtpError::UnexpectedResponse(Response::new(Status::from(code), text.into_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_passive_replies_give_their_port() {
        assert_eq!(
            passive_port("227 Entering Passive Mode (127,0,0,1,4,1)."),
            Some(1025)
        );
        assert_eq!(
            passive_port("229 Extended Passive mode OK (|||37199|)"),
            Some(37199)
        );
        assert_eq!(passive_port("227 (127,0,0,1,256,1)"), None);
    }

    #[test]
    fn a_directory_name_is_no_admission() {
        assert!(!admits_omissions(
            "226 Successfully transferred \"/a/failed\"",
            "/a/failed/",
            1
        ));
        assert!(!admits_omissions(
            "226-Options: -a -l\r\n226 3 matches total",
            "/",
            3
        ));
    }
}
