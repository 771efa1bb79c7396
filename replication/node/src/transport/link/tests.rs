//! Tests of failing handshakes and the errors on both ends, and of the golden file.

use std::collections::BTreeMap;

use strandline_replication::group::NodeList;

use super::handshake::decode_answer;
use super::keys::encode_addresses;
use super::*;
use crate::platform::net::Port;
use crate::transport::noise::{Handshake, Nonce};
use crate::transport::{Secret, Security};

const SECRET: &[u8] = b"a secret of the golden file";

fn identity(own: u64, secret: Option<&[u8]>) -> Identity {
    // Node 4 counts as removed, because a higher id is listed.
    let ids = [1, 2, 3, 9].into_iter().chain((own == 4).then_some(4));
    let list: Vec<String> = ids.map(|id| format!("{id}=n{id}:2")).collect();
    let secret = secret.map(|secret| Secret::new(secret).unwrap());
    let nodes = NodeList::parse_peers(own, &list.join(",")).unwrap();
    Identity { cluster: 1, ..Identity::new(&nodes, Security { secret, ..Security::default() }) }
}

/// Returns the hello of node `from`, which has the secret, to the other of nodes 1 and 2.
fn hello(from: u64, role: Role, nonce: [u8; NONCE_LEN]) -> Hello {
    identity(from, Some(SECRET)).hello(role, NodeId(3 - from), HelloStatus::Accepted, nonce)
}

/// Returns both ends of a TCP connection.
async fn pair() -> (TcpStream, TcpStream) {
    let listener = Port::bind("127.0.0.1:0").unwrap().attach().unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (dialled, accepted) = tokio::join!(
        TcpStream::connect(&address, std::time::Duration::from_secs(60)),
        listener.accept()
    );
    (dialled.unwrap(), accepted.unwrap().0)
}

/// Runs a handshake in which `dialer` dials node `called` and reaches `acceptor`.
async fn handshake(dialer: &Identity, called: u64, acceptor: &Identity) -> [Result<Link>; 2] {
    let (dialled, accepted) = pair().await;
    let dial = Link::dial(dialled, dialer, NodeId(called), Stripe::ONLY);
    let mut caller = None;
    tokio::join!(dial, Link::accept(accepted, acceptor, &mut caller)).into()
}

/// Lets node 1 dial node 2, in whose place `acceptor` answers.
async fn dial_to<T>(acceptor: impl AsyncFnOnce(Stream) -> T) -> (Result<Link>, T) {
    let one = identity(1, Some(SECRET));
    let (dialled, accepted) = pair().await;
    let dial = Link::dial(dialled, &one, NodeId(2), Stripe::ONLY);
    tokio::join!(dial, acceptor(Box::new(accepted)))
}

/// Sends raw bytes to an acceptor, and returns its error and its response.
async fn accept_bytes(bytes: &[u8]) -> (Error, Vec<u8>) {
    let (mut dialled, accepted) = pair().await;
    dialled.write_all(bytes).await.unwrap();
    dialled.shutdown().await.unwrap();
    let error = Link::accept(accepted, &identity(2, Some(SECRET)), &mut None).await.err().unwrap();

    let mut said = Vec::new();
    // Closing with unread bytes resets the connection, so only the bytes before that count.
    let _ = dialled.read_to_end(&mut said).await;
    (error, said)
}

fn preshared_key() -> [u8; 32] {
    Secret::new(SECRET).unwrap().preshared_key()
}

/// Checks that the acceptor can decrypt the dialer's datagrams.
fn assert_one_session(dialled: &Link, accepted: &Link) {
    let mut sealed = Vec::new();
    dialled.session.encrypt(Nonce::Datagram(1), b"", &mut sealed);
    assert!(accepted.session.decrypt(Nonce::Datagram(1), &sealed, &mut Vec::new()));
}

/// Checks the errors of the dialer and the acceptor. One pattern stands for both.
macro_rules! assert_refused {
    ($handshake:expr, $both:pat) => {
        assert_refused!($handshake, $both, $both)
    };
    ($handshake:expr, $dialer:pat, $acceptor:pat) => {{
        let errors = $handshake.await.map(|end| end.err().unwrap());
        assert!(matches!(errors, [$dialer, $acceptor]), "{errors:?}");
    }};
}

#[tokio::test]
async fn both_ends_learn_the_peers_id() {
    for secret in [None, Some(SECRET)] {
        let ends = handshake(&identity(1, secret), 2, &identity(2, secret)).await;
        let [dialled, accepted] = ends.map(Result::unwrap);
        assert_eq!([dialled.peer, accepted.peer], [NodeId(2), NodeId(1)]);
        assert_one_session(&dialled, &accepted);
    }
}

#[tokio::test]
async fn a_node_of_the_last_unencrypted_protocol_is_told_apart() {
    let old = Hello { version: 17, ..hello(1, Role::Dialer, [0; NONCE_LEN]) };
    let (error, said) = accept_bytes(&old.encode()).await;
    let expected = "protocol version 17 and this node uses 18; restart the peer with the newer";
    assert!(!error.is_ordinary() && error.to_string().contains(expected), "{error}");

    // The old node reads a hello of the same length, and logs its version.
    let answer = Hello::decode(said.as_slice().try_into().unwrap(), Role::Acceptor).unwrap();
    assert_eq!((answer.version, answer.status), (VERSION, HelloStatus::Version));
}

/// A program of another user differs only in the key that it has read.
#[tokio::test]
async fn without_a_secret_both_ends_need_the_key_of_their_user() {
    let other_key = Secret::new(b"the key of another user").unwrap();
    let [own, other] = [Credential::SameUser, Credential::Secret(&other_key)];
    let two = identity(2, None);

    let (dialled, accepted) = pair().await;
    let dial = async {
        let mut stream: Stream = Box::new(dialled);
        let own = identity(1, None).hello(Role::Dialer, NodeId(2), HelloStatus::Accepted, [0; 32]);
        stream.write_all(&own.encode()).await.unwrap();
        let acceptor: [u8; HELLO_LEN] = read(&mut stream, "hello").await.unwrap();
        other.initiate(&mut stream, &[own.encode(), acceptor].concat()).await
    };
    let mut caller = None;
    let (dialled, accepted) = tokio::join!(dial, Link::accept(accepted, &two, &mut caller));
    assert!(dialled.is_err() && matches!(accepted, Err(Error::OtherUser)));

    let (dialled, accepted) = pair().await;
    let [mut dialled, mut accepted]: [Stream; 2] = [Box::new(dialled), Box::new(accepted)];
    let answer = async {
        assert!(other.respond(&mut accepted, b"").await.unwrap().is_none());
        accepted.write_all(&encode_answer(HelloStatus::Accepted, &[9; MESSAGE_LEN])).await.unwrap();
    };
    let (dialled, ()) = tokio::join!(own.initiate(&mut dialled, b""), answer);
    assert!(matches!(dialled, Err(Error::OtherUser)));
}

#[tokio::test]
async fn a_call_is_encrypted_unless_it_is_private_to_one_user() {
    for secret in [None, Some(SECRET)] {
        let ends = handshake(&identity(1, secret), 2, &identity(2, secret)).await;
        let [mut dialled, mut accepted] = ends.map(Result::unwrap);
        dialled.send_message(b"confidential".to_vec()).await.unwrap();
        drop(dialled);

        let mut seen = Vec::new();
        accepted.stream.read_to_end(&mut seen).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&seen).contains("confidential"), secret.is_none());
        let received = accepted.reader.receive_message(&seen[..], HANDSHAKE_MAX).await;
        assert_eq!(received.unwrap(), b"confidential");
    }
}

#[tokio::test]
async fn both_ends_report_why_the_handshake_failed() {
    let [one, two, removed] = [1, 2, 4].map(|own| identity(own, Some(SECRET)));
    let other = identity(2, Some(b"another secret of some length"));
    assert_refused!(handshake(&one, 2, &other), Error::Secret);

    let bare = identity(2, None);
    assert_refused!(
        handshake(&one, 2, &bare),
        Error::Protection { is_ours: true },
        Error::Protection { is_ours: false }
    );
    assert_refused!(
        handshake(&bare, 1, &one),
        Error::Protection { is_ours: false },
        Error::Protection { is_ours: true }
    );

    assert_refused!(
        handshake(&one, 3, &two),
        Error::Node { found: NodeId(2), expected: NodeId(3) }
    );
    assert_refused!(handshake(&removed, 2, &two), Error::UnknownPeer { found: NodeId(4) });
    // The dialer was started with the id of the node that it dials.
    assert_refused!(handshake(&two, 2, &two), Error::UnknownPeer { found: NodeId(2) });

    let elsewhere = Identity { cluster: 7, ..two };
    assert_refused!(
        handshake(&one, 2, &elsewhere),
        Error::Cluster { found: 7, expected: 1 },
        Error::Cluster { found: 1, expected: 7 }
    );
}

#[tokio::test]
async fn links_and_calls_need_the_same_cluster_name() {
    let named = |mut identity: Identity, name: &str| {
        identity.security.cluster_name = name.into();
        identity
    };
    let production = named(identity(2, Some(SECRET)), "production");

    for name in ["production", "staging", ""] {
        let member = named(identity(1, Some(SECRET)), name);
        let caller = Identity::without_cluster(NodeId(1), member.security.clone());
        // A link names the node that it dials. A call names none, which is written as 0.
        for (dialer, called) in [(&member, 2), (&caller, 0)] {
            if name == "production" {
                assert!(handshake(dialer, called, &production).await.iter().all(Result::is_ok));
            } else {
                assert_refused!(handshake(dialer, called, &production), Error::ClusterName { .. });
            }
        }
    }
}

#[tokio::test]
async fn a_caller_with_another_protocol_gets_no_answer() {
    let mut wrong_role = hello(1, Role::Acceptor, [0; NONCE_LEN]);
    let request = [&b"GET / HTTP/1.1\r\n"[..], &[b'x'; HELLO_LEN]].concat();
    let (error, said) = accept_bytes(&request).await;
    assert!(matches!(error, Error::Magic { found } if found == *b"GET "), "{error:?}");
    assert!(said.is_empty());

    let (error, said) = accept_bytes(&wrong_role.encode()).await;
    assert!(matches!(error, Error::Hello { .. }) && said.is_empty(), "{error:?}");
    let (error, said) = accept_bytes(&wrong_role.encode()[..HELLO_LEN - 1]).await;
    assert!(matches!(error, Error::Closed { .. }) && said.is_empty(), "{error:?}");

    let newer = Hello { version: VERSION + 1, older_versions: 1, ..wrong_role.clone() };
    assert_eq!(Hello::decode(&newer.encode(), newer.role).unwrap(), newer);

    // A peer of another version is sent this node's version, for its log.
    wrong_role.version = VERSION + 1;
    let (error, said) = accept_bytes(&wrong_role.encode()).await;
    assert!(matches!(error, Error::Version { found } if found == VERSION + 1), "{error:?}");
    let logged = Hello::decode(said.as_slice().try_into().unwrap(), Role::Acceptor).unwrap();
    assert_eq!((logged.version, logged.status), (VERSION, HelloStatus::Version));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_silent_peer_times_out() {
    let (_dialled, accepted) = pair().await;
    let error = Link::accept(accepted, &identity(2, None), &mut None).await.err().unwrap();
    assert!(matches!(error, Error::Timeout { .. }), "{error:?}");

    let ends = handshake(&identity(1, None), 2, &identity(2, None)).await;
    let [_silent, accepted] = ends.map(Result::unwrap);
    let ended = accepted.reader.run(accepted.stream, |_, _| Ok(()), || {}).await;
    assert!(matches!(ended, Err(Error::Idle)), "{ended:?}");
}

/// An attacker without the secret plays the acceptor and reflects the dialer's messages.
#[tokio::test]
async fn a_reflected_handshake_is_rejected() {
    // The reflected hello has the dialer's role.
    let mirror = async |mut stream: Stream| {
        let dialer: [u8; HELLO_LEN] = read(&mut stream, "hello").await.unwrap();
        stream.write_all(&dialer).await.unwrap();
    };
    let error = dial_to(mirror).await.0.err().unwrap();
    assert!(matches!(error, Error::Hello { .. }), "{error:?}");

    let mirror_of_proof = async |mut stream: Stream| {
        let dialer: [u8; HELLO_LEN] = read(&mut stream, "hello").await.unwrap();
        let nonce = Hello::decode(&dialer, Role::Dialer).unwrap().nonce;
        stream.write_all(&hello(2, Role::Acceptor, nonce).encode()).await.unwrap();
        let proof: [u8; MESSAGE_LEN] = read(&mut stream, "proof").await.unwrap();
        stream.write_all(&encode_answer(HelloStatus::Accepted, &proof)).await.unwrap();
    };
    let error = dial_to(mirror_of_proof).await.0.err().unwrap();
    assert!(matches!(error, Error::Secret), "{error:?}");
}

#[tokio::test]
async fn a_replayed_handshake_is_rejected() {
    let record = async |mut stream: Stream| {
        let dialer: [u8; HELLO_LEN] = read(&mut stream, "hello").await.unwrap();
        let acceptor = hello(2, Role::Acceptor, [9; NONCE_LEN]).encode();
        stream.write_all(&acceptor).await.unwrap();

        let proof: [u8; MESSAGE_LEN] = read(&mut stream, "proof").await.unwrap();
        let noise = Handshake::new(false, &preshared_key(), &[dialer, acceptor].concat());
        let answer = noise.read(&proof).unwrap().0.write(&[0; _]).unwrap();
        stream.write_all(&encode_answer(HelloStatus::Accepted, &answer)).await.unwrap();
        [&dialer[..], &proof].concat()
    };
    let (dialled, recorded) = dial_to(record).await;
    dialled.unwrap();

    let (error, said) = accept_bytes(&recorded).await;
    assert!(matches!(error, Error::Secret), "{error:?}");
    let answer = decode_answer(said[HELLO_LEN..].try_into().unwrap()).unwrap();
    assert_eq!(answer, (HelloStatus::Secret, [0; MESSAGE_LEN]));
}

/// Returns the sections of the golden file by title.
fn golden() -> BTreeMap<&'static str, Vec<u8>> {
    let text = include_str!("../../../testdata/format/v18/link.txt");
    let mut sections = BTreeMap::new();
    let mut title = "";
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if !line.starts_with(' ') {
            title = line;
            continue;
        }
        let hex = line.split_whitespace().last().unwrap();
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        sections.entry(title).or_insert_with(Vec::new).extend((0..hex.len()).step_by(2).map(byte));
    }
    sections
}

#[test]
fn the_bytes_are_those_of_the_golden_file() {
    let golden = golden();
    let nonce = |first: u8| std::array::from_fn(|at| first + u8::try_from(at).unwrap());
    let dialer = Hello { stripe: Stripe::new(2, 4).unwrap(), ..hello(1, Role::Dialer, nonce(0)) };
    let acceptor = hello(2, Role::Acceptor, nonce(32));
    assert_eq!(dialer.encode()[..], golden["dialer's hello"]);
    assert_eq!(acceptor.encode()[..], golden["acceptor's hello"]);
    assert_eq!(Hello::decode(&dialer.encode(), Role::Dialer).unwrap(), dialer);
    assert_eq!(Hello::decode(&acceptor.encode(), Role::Acceptor).unwrap(), acceptor);

    let key = preshared_key();
    assert_eq!(key[..], golden["pre-shared key, never sent"]);
    let prologue = [dialer.encode(), acceptor.encode()].concat();
    let mut dialer = Handshake::with_randomness(true, &key, &prologue, fill_with::<1>);
    let acceptor = Handshake::with_randomness(false, &key, &prologue, fill_with::<2>);
    let [from, to] = ["10.0.0.1:50000", "[fd00::2]:7000"].map(|text| text.parse().unwrap());
    let addresses = encode_addresses(from, to);
    assert_eq!(addresses[..], golden["payload of both, before its encryption"]);
    let proof = dialer.write(&addresses).unwrap();
    assert_eq!(proof[..], golden["dialer's proof"]);
    let (mut acceptor, payload) = acceptor.read(&proof).unwrap();
    assert_eq!(payload, addresses);
    let message = acceptor.write(&addresses).unwrap();
    let answer = encode_answer(HelloStatus::Accepted, &message);
    assert_eq!(answer[..], golden["acceptor's answer"]);
    assert_eq!(decode_answer(&answer).unwrap(), (HelloStatus::Accepted, message));
    let [dialer, acceptor] = [dialer.read(&message).unwrap().0, acceptor].map(Handshake::finish);

    let mut datagram = Vec::new();
    dialer.encrypt(Nonce::Datagram(1), b"payload", &mut datagram);
    assert_eq!(datagram, golden["dialer's datagram 1 after its header: 'payload'"]);

    let mut frames = Vec::new();
    for (kind, body) in [
        (FrameKind::Data, "message"),
        (FrameKind::Data, ""),
        (FrameKind::Reply, "OK"),
        (FrameKind::Urgent, "well"),
    ] {
        Frame::new(kind, body).encode(&mut frames);
    }
    assert_eq!(frames, golden["frames: data, empty data, reply, urgent"]);
    assert_eq!(frame::keepalive()[..], golden["frame: keepalive"]);

    let mut encryptors = [dialer, acceptor].map(Encryptor::new);
    for (end, plain, title) in [
        (0, &frames[..], "dialer's record 0: the four frames"),
        (0, &frame::keepalive(), "dialer's record 1: keepalive"),
        (1, &frame::keepalive(), "acceptor's record 0: keepalive"),
    ] {
        let mut record = Vec::new();
        encryptors[end].encrypt(plain, &mut record);
        assert_eq!(record, golden[title]);
    }
}

fn fill_with<const BYTE: u8>(bytes: &mut [u8]) -> io::Result<()> {
    bytes.fill(BYTE);
    Ok(())
}

#[cfg(feature = "tls")]
mod with_tls {
    use super::*;
    use crate::transport::TlsStage::{self, Accept, Complete, Dial};
    use crate::transport::tls::Tls;

    /// Returns the identity of node `own` with the given certificate and authority.
    fn certified(own: u64, files: &str, authority: &str) -> Identity {
        let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/tls");
        let key = dir.join(format!("{files}.key"));
        // Git does not preserve this mode.
        #[cfg(unix)]
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        // A key that others can read is accepted if it is read-only.
        #[cfg(windows)]
        let private = {
            let mut permissions = key.metadata().expect("the key exists").permissions();
            permissions.set_readonly(true);
            permissions
        };
        std::fs::set_permissions(&key, private).unwrap();
        let certificate = dir.join(format!("{files}.pem"));
        let tls = Tls::load(&certificate, &key, &dir.join(authority)).unwrap();
        let security = Security { tls: Some(tls), ..Security::default() };
        Identity { security, ..identity(own, None) }
    }

    fn valid(own: u64) -> Identity {
        certified(own, "node", "authority.pem")
    }

    #[tokio::test]
    async fn both_ends_learn_the_peers_id() {
        let [dialled, accepted] = handshake(&valid(1), 2, &valid(2)).await.map(Result::unwrap);
        assert_eq!([dialled.peer, accepted.peer], [NodeId(2), NodeId(1)]);
        assert_eq!(accepted.stream.is_from_node(), Some(true));
    }

    #[tokio::test]
    async fn a_certificate_is_valid_for_the_nodes_of_one_cluster() {
        let posing = certified(1, "client", "authority.pem");
        assert_refused!(handshake(&posing, 2, &valid(2)), Error::Certificate);
        let posing = certified(2, "client", "authority.pem");
        assert_refused!(handshake(&valid(1), 2, &posing), Error::Tls(_));
        let elsewhere = certified(1, "other-node", "other-authority.pem");
        assert_refused!(handshake(&elsewhere, 2, &valid(2)), Error::Tls(_), _);

        // This node trusts the acceptor's authority, but not the other way round.
        let elsewhere = certified(1, "other-node", "authority.pem");
        let [_, accepted] = handshake(&elsewhere, 2, &valid(2)).await;
        assert!(matches!(accepted.err().unwrap(), Error::Tls(_)));
    }

    const STAGES: [Option<TlsStage>; 4] = [None, Some(Accept), Some(Dial), Some(Complete)];

    fn staged(own: u64, stage: Option<TlsStage>, secret: Option<&[u8]>) -> Identity {
        let mut identity = identity(own, secret);
        identity.security.tls = stage.map(|stage| valid(own).security.tls.unwrap().in_stage(stage));
        identity
    }

    #[tokio::test]
    async fn links_and_calls_connect_only_neighbouring_stages() {
        for (from, to) in (0..4_usize).flat_map(|from| (0..4).map(move |to| (from, to))) {
            let member = staged(1, STAGES[from], Some(SECRET));
            let caller = Identity::without_cluster(NodeId(1), member.security.clone());
            let acceptor = staged(2, STAGES[to], Some(SECRET));

            // Bits 1 and 2 of this byte are the stage.
            assert_eq!(usize::from(member.tls_refusal().encode()[7]), from << 1);

            for (dialer, called) in [(&member, 2), (&caller, 0)] {
                let ends = handshake(dialer, called, &acceptor).await;
                if from.abs_diff(to) <= 1 {
                    let [dialled, accepted] = ends.map(Result::unwrap);
                    assert_eq!(accepted.stream.has_tls(), from >= 2, "{from} to {to}");
                    assert_one_session(&dialled, &accepted);
                } else {
                    let [dialled, accepted] = ends.map(|end| end.err().unwrap().to_string());
                    let expected = Error::TlsStage { own: STAGES[from], peer: STAGES[to] };
                    assert_eq!(dialled, expected.to_string());
                    assert!(accepted.contains("cluster-tls-stage"), "{accepted}");
                }
            }
        }
    }

    #[tokio::test]
    async fn the_last_stage_refuses_a_plain_connection_whatever_its_hello_claims() {
        let acceptor = staged(2, Some(Complete), Some(SECRET));
        for tls_stage in STAGES {
            let (mut dialled, accepted) = pair().await;
            let claim = Hello { tls_stage, ..hello(1, Role::Dialer, [0; NONCE_LEN]) };
            dialled.write_all(&claim.encode()).await.unwrap();
            dialled.shutdown().await.unwrap();
            let error = Link::accept(accepted, &acceptor, &mut None).await.err().unwrap();
            assert!(matches!(error, Error::TlsStage { .. }), "{error:?}");

            let mut said = Vec::new();
            dialled.read_to_end(&mut said).await.unwrap();
            assert_eq!(said[12..], [0; HELLO_LEN - 12], "the name and the ids stay hidden");
        }
    }

    #[tokio::test]
    async fn a_certificate_stands_in_for_the_secret_only_over_tls_and_before_the_last_stage() {
        let bare = staged(1, Some(Complete), None);
        let either = staged(2, Some(Dial), Some(SECRET));
        for ends in [handshake(&bare, 2, &either).await, handshake(&either, 1, &bare).await] {
            let [dialled, accepted] = ends.map(Result::unwrap);
            assert_one_session(&dialled, &accepted);
        }

        let both = staged(2, Some(Complete), Some(SECRET));
        assert_refused!(handshake(&bare, 2, &both), Error::Protection { .. });
        assert_refused!(handshake(&both, 1, &bare), Error::Protection { is_ours: true }, _);

        let plain = staged(1, Some(Accept), None);
        assert_refused!(handshake(&plain, 2, &either), Error::Protection { .. });
        assert!(bare.security.is_authenticated() && !plain.security.is_authenticated());

        let wrong = staged(1, Some(Dial), Some(b"another secret of some length"));
        assert_refused!(handshake(&wrong, 2, &either), Error::Secret);
    }
}
