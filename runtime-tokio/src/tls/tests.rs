//! Credential files, and TLS connections on loopback.

use std::io::Write as _;

use bytes::Bytes;
use polyfs_net::runtime::{
    Frame, FrameReceiver as _, FrameSender as _, Listener as _, Net, NetError, Tried,
};
use polyfs_schema::security::{Principal, TlsMode};
use tempfile::NamedTempFile;
use tokio::io::AsyncWriteExt as _;

use super::files::{parse_secrets, parse_token};
use super::keys::{Key, is_endorsed};
use super::{Credentials, PlaintextPeers, new_secret};
use crate::{SocketNet, SocketReceiver, SocketSender};

const OLD: &str = "0123456789abcdef0123456789abcdef";
const NEW: &str = "fedcba9876543210fedcba9876543210";

type Halves = (SocketSender, SocketReceiver);

fn file(text: &str) -> NamedTempFile {
    let mut file = NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

fn secret(text: &str) -> Credentials {
    Credentials::from_secret_file(file(text)).unwrap()
}

fn token(issuer: &str) -> Credentials {
    let token = secret(issuer).issue_token("data", true).unwrap();
    Credentials::from_token_file(file(&token.encode())).unwrap()
}

fn frame(bytes: usize) -> Frame {
    Frame {
        header: Bytes::from_static(b"header"),
        payload: vec![(0..251).cycle().take(bytes).collect::<Vec<u8>>().into()],
    }
}

/// Echoes one frame; returns the client's and the server's end, or the client's error.
async fn connect(
    client: &impl Net<Sender = SocketSender, Receiver = SocketReceiver>,
    server: &impl Net<Sender = SocketSender, Receiver = SocketReceiver>,
) -> Result<(Halves, Halves), NetError> {
    let mut listener = server.listen("127.0.0.1:0").await?;
    let address = listener.address();
    let accepted = tokio::spawn(async move {
        loop {
            let (mut sender, mut receiver, _) = listener.accept().await.unwrap();
            if let Ok(frame) = receiver.receive().await {
                sender.send(vec![frame]).await.unwrap();
                return (sender, receiver);
            }
        }
    });
    let (mut sender, mut receiver) = client.dial(&address).await?;
    sender.send(vec![frame(100)]).await?;
    assert_eq!(receiver.receive().await?, frame(100));
    Ok(((sender, receiver), accepted.await.unwrap()))
}

#[track_caller]
fn assert_denied(result: Result<(Halves, Halves), NetError>, text: &str) {
    let error = result.map(drop).unwrap_err();
    assert!(
        matches!(error, NetError::Denied(why) if why.contains(text)),
        "{error}"
    );
}

#[test]
fn the_key_derivation_is_stable() {
    assert_eq!(Key::derive(OLD).public().to_string(), "0506249354943a93");
}

#[test]
fn a_secret_is_accepted_as_editors_save_it() {
    let text = new_secret().to_string();
    let windows = format!("\u{feff}{text}\r\n");
    for saved in [
        text.clone().into_bytes(),
        format!("# production\n\n \t\"{text}\"\u{a0} \r").into_bytes(),
        format!("export POLYFS_SECRET='{text}' # prod").into_bytes(),
        format!("\u{201c}{text}\u{201d}").into_bytes(),
        windows.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        windows.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        windows.into_bytes(),
    ] {
        let keys: Vec<_> = parse_secrets(&saved)
            .unwrap()
            .iter()
            .map(Key::public)
            .collect();
        assert_eq!(keys, [Key::derive(&text).public()]);
    }
}

#[test]
fn an_invalid_secret_is_explained_and_not_quoted() {
    let text = new_secret().to_string();
    for (content, problem) in [
        (" \n".to_owned(), "empty"),
        ("password".to_owned(), "at least 32"),
        (text[..50].to_owned(), "truncated"),
        (format!("{text}\n").repeat(3), "more than two"),
        (
            token(OLD).token().unwrap().encode().to_string(),
            "--token-file",
        ),
        (text.repeat(1000), "larger"),
    ] {
        let error = Credentials::from_secret_file(file(&content))
            .unwrap_err()
            .to_string();
        assert!(
            error.contains(problem) && !error.contains(&text[20..40]),
            "{error}"
        );
    }
    let error = Credentials::from_secret_file(&text).unwrap_err();
    assert!(!error.to_string().contains(&text));
}

#[test]
fn a_token_may_be_wrapped_but_not_truncated() {
    let issued = secret(OLD).issue_token("data", true).unwrap();
    let text = issued.encode();
    let wrapped = format!("{}\r\n  {}\r\n", &text[..72], &text[72..]);
    let read = parse_token(wrapped.as_bytes()).unwrap();
    assert_eq!(read.public_key(), issued.public_key());
    assert!(read.volume == "data" && read.read_only);
    assert!(!is_endorsed(
        read.public_key(),
        Key::derive(NEW).public(),
        &read.endorsement
    ));
    assert!((0..text.len()).all(|end| parse_token(&text.as_bytes()[..end]).is_err()));
}

#[test]
fn a_damaged_file_never_yields_another_token_or_the_same_secret() {
    let issued = secret(OLD).issue_token("data", true).unwrap();
    for (text, is_token) in [(issued.encode().as_str(), true), (OLD, false)] {
        for index in 0..text.len() {
            for byte in [0, b'\n', b'#', b'A', 0xc3, 0xff] {
                let mut bytes = text.as_bytes().to_vec();
                bytes[index] = byte;
                if let Ok(token) = parse_token(&bytes) {
                    assert!(is_token && token.public_key() == issued.public_key());
                }
                for key in parse_secrets(&bytes).unwrap_or_default() {
                    assert_ne!(*key.seed, *Key::derive(OLD).seed);
                }
            }
        }
    }
    // A lone surrogate, and half a code unit.
    assert!(parse_secrets(&[0xff, 0xfe, 0, 0xd8, 1]).is_err());
}

#[tokio::test]
async fn both_ends_learn_the_principal() {
    let token = token(OLD);
    let key = token.token().unwrap().public_key();
    for (client, principal) in [
        (secret(OLD), Principal::Cluster),
        (token, Principal::Token(key)),
    ] {
        let (client, server) = connect(&client, &secret(OLD)).await.unwrap();
        assert_eq!(client.1.principal(), Principal::Cluster);
        assert_eq!(server.1.principal(), principal);
    }
}

#[tokio::test]
async fn mismatched_credentials_are_denied_with_the_cause() {
    let ours = secret(OLD);
    assert_denied(connect(&SocketNet, &ours).await, "requires a secret");
    assert_denied(connect(&ours, &SocketNet).await, "without a secret");
    assert_denied(connect(&secret(NEW), &ours).await, "wrong secret");
    assert_denied(connect(&token(NEW), &ours).await, "another cluster");
    assert_denied(connect(&ours, &token(OLD)).await, "wrong secret");
    let [old, new] = [OLD, NEW].map(|text| secret(text).allowing_plaintext(true));
    assert_denied(connect(&new, &old).await, "wrong secret");
}

#[tokio::test]
async fn plaintext_for_the_own_user_is_refused_over_tcp() {
    let ours = secret(OLD).allowing_plaintext_with(PlaintextPeers::OwnUser);
    connect(&SocketNet, &ours).await.unwrap();
    connect(&ours, &SocketNet).await.unwrap();
    let mut listener = ours.listen("127.0.0.1:0").await.unwrap();
    let stranger = tokio::net::TcpStream::connect(listener.address()).await;
    let mut stranger = stranger.unwrap();
    let magic = polyfs_net::frame::MAGIC.to_le_bytes();
    stranger.write_all(&magic).await.unwrap();
    let (_sender, mut receiver, _) = listener.accept().await.unwrap();
    assert!(matches!(receiver.receive().await, Err(NetError::Denied(_))));
}

#[tokio::test]
async fn a_key_that_the_cluster_has_not_signed_is_refused() {
    let unsigned = Credentials::load("token", file("").path(), |_| {
        let mut token = secret(OLD).issue_token("data", false).unwrap();
        token.key = Key::random();
        Ok(super::config::KeySet::of_token(token))
    });
    assert!(connect(&unsigned.unwrap(), &secret(OLD)).await.is_err());
}

#[tokio::test]
async fn an_earlier_release_still_gets_payload_checksums() {
    let earlier = Credentials::load("secret", file("").path(), |_| {
        Ok(super::config::KeySet::of_secrets(&[Key::derive(OLD)]).without_alpn())
    });
    let (earlier, current) = (earlier.unwrap(), secret(OLD));
    connect(&earlier, &current).await.unwrap();
    connect(&current, &earlier).await.unwrap();
}

#[test]
fn the_key_exchange_is_x25519_without_a_retry() {
    let keys = super::config::KeySet::of_secrets(&[Key::derive(OLD)]);
    let (mut client, mut server) = (keys.connect().unwrap(), keys.accept().unwrap());
    let mut hello = Vec::new();
    client.write_tls(&mut hello).unwrap();
    server.read_tls(&mut hello.as_slice()).unwrap();
    server.process_new_packets().unwrap();
    assert_eq!(server.handshake_kind(), Some(rustls::HandshakeKind::Full));
    let group = server.negotiated_key_exchange_group().unwrap();
    assert_eq!(group.name(), rustls::NamedGroup::X25519);
}

#[tokio::test]
async fn an_earlier_release_that_prefers_p384_still_connects() {
    let earlier = Credentials::load("secret", file("").path(), |_| {
        Ok(super::config::KeySet::with_default_provider(Key::derive(
            OLD,
        )))
    });
    let (earlier, current) = (earlier.unwrap(), secret(OLD));
    connect(&earlier, &current).await.unwrap();
    connect(&current, &earlier).await.unwrap();
}

#[tokio::test]
async fn frames_stay_in_order_between_the_shortcut_and_the_sender() {
    let ((mut sender, _open), (_, mut receiver)) =
        connect(&secret(OLD), &secret(OLD)).await.unwrap();
    let (shortcut, large) = (sender.shortcut().unwrap(), frame(300_000));
    // Fills the socket, so that the last frame is left partly in the TLS buffer.
    let fill = || {
        let mut tries = (1..).map(|count| (count, shortcut.try_send(&large)));
        tries.find(|(_, tried)| *tried != Tried::Sent).unwrap()
    };
    let (count, last) = std::thread::scope(|scope| scope.spawn(fill).join().unwrap());
    assert_eq!(last, Tried::Begun);
    let later = [1, 16_358, 16_384, 1 << 20, 2].map(frame);
    let (sent, ()) = tokio::join!(sender.send(later.to_vec()), async {
        for expected in std::iter::repeat_n(&large, count).chain(&later) {
            assert!(receiver.receive().await.unwrap() == *expected);
        }
    });
    sent.unwrap();
}

#[tokio::test]
async fn enforcement_ends_plaintext_and_survives_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let start = || {
        let credentials = secret(OLD).allowing_plaintext(true);
        credentials
            .persist_mode_in(&directory.path().join("marker"))
            .unwrap();
        credentials
    };
    let node = start();
    let (mut outgoing, _peer) = connect(&node, &SocketNet).await.unwrap();
    let (mut client, mut server) = connect(&SocketNet, &node).await.unwrap();
    assert_eq!(server.1.principal(), Principal::Plaintext);
    let (_, upgraded) = connect(&node, &node).await.unwrap();
    assert_eq!(upgraded.1.principal(), Principal::Cluster);

    node.enforce_tls().unwrap();
    client.0.send(vec![frame(1)]).await.unwrap();
    assert!(server.1.receive().await.is_err());
    assert!(outgoing.0.send(vec![frame(1)]).await.is_err());
    assert_eq!(start().tls_mode(), TlsMode::Enforced);
    assert_denied(connect(&SocketNet, &start()).await, "requires a secret");
}

#[tokio::test]
async fn adjacent_steps_of_a_rotation_interoperate() {
    let steps = [OLD, &format!("{OLD}\n{NEW}"), &format!("{NEW}\n{OLD}"), NEW].map(secret);
    for pair in steps.windows(2) {
        connect(&pair[0], &pair[1]).await.unwrap();
        connect(&pair[1], &pair[0]).await.unwrap();
    }
    let node = &steps[2];
    node.reload(b"half-written");
    let (mut client, mut server) = connect(&token(OLD), node).await.unwrap();
    node.reload(NEW.as_bytes());
    client.0.send(vec![frame(1)]).await.unwrap();
    assert!(server.1.receive().await.is_err());
    assert_denied(connect(&steps[0], node).await, "wrong secret");
}

#[tokio::test]
async fn an_oversized_handshake_is_refused() {
    let mut listener = secret(OLD).listen("127.0.0.1:0").await.unwrap();
    let mut client = tokio::net::TcpStream::connect(listener.address())
        .await
        .unwrap();
    // The first record of a ClientHello of 60 KiB.
    let mut record = vec![0x16, 3, 1, 0x40, 0, 1, 0, 0xf0, 0];
    record.resize(5 + 0x4000, 0);
    client.write_all(&record).await.unwrap();
    let (_sender, mut receiver, _) = listener.accept().await.unwrap();
    let too_large = polyfs_net::frame::FrameError::TooLarge;
    assert_eq!(receiver.receive().await, Err(too_large.into()));
}

#[tokio::test]
async fn only_large_frames_leave_the_executors_thread() {
    let ((mut sender, _open), (_, mut receiver)) =
        connect(&secret(OLD), &secret(OLD)).await.unwrap();
    let mut transfers = async |bytes| {
        crate::bulk::SPAWNED.set(0);
        tokio::try_join!(sender.send(vec![frame(bytes)]), receiver.receive()).unwrap();
        crate::bulk::SPAWNED.get()
    };
    assert_eq!(transfers(64 << 10).await, 0);
    // One at each end, unless the executor has the only core.
    let has_one_core = std::thread::available_parallelism().unwrap().get() == 1;
    assert_eq!(transfers(2 << 20).await, if has_one_core { 0 } else { 2 });
}

#[tokio::test]
async fn a_cancelled_receive_loses_no_part_of_a_large_frame() {
    let plain = connect(&SocketNet, &SocketNet).await.unwrap();
    let encrypted = connect(&secret(OLD), &secret(OLD)).await.unwrap();
    let frames = [3 << 20, 1, 1 << 20, 1 << 20, 70_000].map(frame);
    for ((mut sender, _open), (_, mut receiver)) in [plain, encrypted] {
        let (sent, ()) = tokio::join!(sender.send(frames.to_vec()), async {
            let mut received = Vec::new();
            while received.len() < frames.len() {
                let polled_once = futures::FutureExt::now_or_never(receiver.receive());
                received.extend(polled_once.map(Result::unwrap));
                tokio::task::yield_now().await;
            }
            assert!(received == frames);
        });
        sent.unwrap();
    }
}
