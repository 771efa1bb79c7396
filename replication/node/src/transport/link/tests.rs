//! Tests of failing handshakes and the errors on both ends, and of the golden file.

use std::collections::BTreeMap;

use strandline_replication::group::NodeList;

use super::*;
use crate::platform::net::Port;
use crate::transport::Security;

const SECRET: &[u8] = b"a secret of the golden file";

fn identity(own: u64, secret: Option<&[u8]>) -> Identity {
    // Node 4 counts as removed, because a higher id is listed.
    let ids = [1, 2, 3, 9].into_iter().chain((own == 4).then_some(4));
    let list: Vec<String> = ids.map(|id| format!("{id}=n{id}:1@2")).collect();
    let secret = secret.map(|secret| Secret::new(secret).unwrap());
    let nodes = NodeList::parse(own, &list.join(",")).unwrap();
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
    let (dialled, accepted) = tokio::join!(TcpStream::connect(&address), listener.accept());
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
        assert_eq!(ends.map(|end| end.unwrap().peer), [NodeId(2), NodeId(1)]);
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
    let ended = receive(accepted.stream, Opener::new(None), |_, _| Ok(()), || {}).await;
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
        let proof: [u8; PROOF_LEN] = read(&mut stream, "proof").await.unwrap();
        stream.write_all(&encode_answer(HelloStatus::Accepted, &proof)).await.unwrap();
    };
    let error = dial_to(mirror_of_proof).await.0.err().unwrap();
    assert!(matches!(error, Error::Secret), "{error:?}");
}

#[tokio::test]
async fn a_replayed_handshake_is_rejected() {
    let secret = Secret::new(SECRET).unwrap();
    let record = async |mut stream: Stream| {
        let dialer: [u8; HELLO_LEN] = read(&mut stream, "hello").await.unwrap();
        let acceptor = hello(2, Role::Acceptor, [9; NONCE_LEN]).encode();
        stream.write_all(&acceptor).await.unwrap();

        let proof: [u8; PROOF_LEN] = read(&mut stream, "proof").await.unwrap();
        let transcript = Transcript { dialer, acceptor };
        transcript.verify(Some(&secret), Role::Dialer, &proof).unwrap();
        let answer = transcript.proof(Some(&secret), Role::Acceptor);
        stream.write_all(&encode_answer(HelloStatus::Accepted, &answer)).await.unwrap();
        [&dialer[..], &proof].concat()
    };
    let (dialled, recorded) = dial_to(record).await;
    dialled.unwrap();

    let (error, said) = accept_bytes(&recorded).await;
    assert!(matches!(error, Error::Secret), "{error:?}");
    let answer = decode_answer(said[HELLO_LEN..].try_into().unwrap()).unwrap();
    assert_eq!(answer, (HelloStatus::Secret, [0; PROOF_LEN]));
}

/// Returns the sections of the golden file by title.
fn golden() -> BTreeMap<&'static str, Vec<u8>> {
    let text = include_str!("../../../testdata/format/v17/link.txt");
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

    let transcript = Transcript { dialer: dialer.encode(), acceptor: acceptor.encode() };
    let secret = Some(&Secret::new(SECRET).unwrap());
    let proof = transcript.proof(secret, Role::Dialer);
    assert_eq!(proof[..], golden["dialer's proof"]);
    let proof = transcript.proof(secret, Role::Acceptor);
    let answer = encode_answer(HelloStatus::Accepted, &proof);
    assert_eq!(answer[..], golden["acceptor's answer"]);
    assert_eq!(decode_answer(&answer).unwrap(), (HelloStatus::Accepted, proof));
    let dialer_key = transcript.key(secret, Role::Dialer).unwrap();
    let acceptor_key = transcript.key(secret, Role::Acceptor).unwrap();
    assert_eq!(dialer_key[..], golden["dialer's key, never sent"]);
    assert_eq!(acceptor_key[..], golden["acceptor's key, never sent"]);

    let mut sealer = Sealer::new(Some(dialer_key));
    for (title, frame) in [
        ("dialer's frame 0: data", Frame::new(FrameKind::Data, "message")),
        ("dialer's frame 1: empty data", Frame::new(FrameKind::Data, "")),
        ("dialer's frame 2: reply", Frame::new(FrameKind::Reply, "OK")),
        ("dialer's frame 3: urgent", Frame::new(FrameKind::Urgent, "well")),
    ] {
        assert_eq!(sealer.seal(&frame, &frame.body).around(&frame.body), golden[title]);
    }
    assert_eq!(sealer.keepalive(), golden["dialer's frame 4: keepalive"]);
    let mut sealer = Sealer::new(Some(acceptor_key));
    assert_eq!(sealer.keepalive(), golden["acceptor's frame 0: keepalive"]);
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
                    assert_eq!(dialled.datagram_key, accepted.datagram_key);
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
            assert_eq!(dialled.datagram_key, accepted.datagram_key);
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
