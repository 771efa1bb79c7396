//! Tests of failing handshakes and the errors on both ends, and of the golden file.

use std::collections::BTreeMap;

use tokio::net::TcpListener;

use super::handshake::{SharedNodes, decode_answer, encode_answer};
use super::*;
use crate::transport::secret::Secret;
use strandline_replication::group::nodes::NodeList;

const SECRET: &[u8] = b"a secret of the golden file";

fn identity(own: u64, secret: Option<&[u8]>) -> Identity {
    // Node 4 counts as removed, because a higher id is listed.
    let ids = [1, 2, 3, 9].into_iter().chain((own == 4).then_some(4));
    let list: Vec<String> = ids.map(|id| format!("{id}=n{id}:1@2")).collect();
    Identity {
        own: NodeId(own),
        cluster: 1,
        nodes: SharedNodes::new(NodeList::parse(own, &list.join(",")).unwrap()),
        secret: secret.map(|secret| Secret::new(secret).unwrap()),
        #[cfg(feature = "tls")]
        tls: None,
    }
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(future)
}

/// Returns both ends of a TCP connection.
async fn pair() -> (TcpStream, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (dialled, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
    (dialled.unwrap(), accepted.unwrap().0)
}

/// Runs a handshake in which `dialer` dials node `called` and reaches `acceptor`.
fn handshake(dialer: &Identity, called: u64, acceptor: &Identity) -> (Result<Link>, Result<Link>) {
    block_on(async {
        let (dialled, accepted) = pair().await;
        let mut caller = None;
        tokio::join!(
            Link::dial(dialled, dialer, NodeId(called), Stripe::ONLY),
            Link::accept(accepted, acceptor, &mut caller)
        )
    })
}

/// Sends raw bytes to an acceptor, and returns its error and its response.
fn accept_bytes(bytes: &[u8]) -> (Error, Vec<u8>) {
    block_on(async {
        let (mut dialled, accepted) = pair().await;
        dialled.write_all(bytes).await.unwrap();
        dialled.shutdown().await.unwrap();
        let mut caller = None;
        let acceptor = identity(2, Some(SECRET));
        let error = Link::accept(accepted, &acceptor, &mut caller).await.map(|_| ()).unwrap_err();
        let mut said = Vec::new();
        // Closing with unread bytes resets the connection, so only the bytes before that count.
        let _ = dialled.read_to_end(&mut said).await;
        (error, said)
    })
}

macro_rules! assert_refused {
    ($met:expr, $dialer:pat $(if $if_dialer:expr)?, $acceptor:pat $(if $if_acceptor:expr)?) => {
        let (dialled, accepted) = $met;
        let (dialled, accepted) = (dialled.err().unwrap(), accepted.err().unwrap());
        assert!(matches!(dialled, $dialer $(if $if_dialer)?), "the dialer sees: {dialled:?}");
        assert!(matches!(accepted, $acceptor $(if $if_acceptor)?), "the acceptor sees: {accepted:?}");
    };
}

#[test]
fn both_ends_learn_the_peers_id() {
    for secret in [None, Some(SECRET)] {
        let (dialled, accepted) = handshake(&identity(1, secret), 2, &identity(2, secret));
        assert_eq!(dialled.unwrap().peer, NodeId(2));
        assert_eq!(accepted.unwrap().peer, NodeId(1));
    }
}

#[test]
fn both_ends_report_why_the_handshake_failed() {
    let one = identity(1, Some(SECRET));
    let two = identity(2, Some(SECRET));
    let other = identity(2, Some(b"another secret of some length"));
    assert_refused!(handshake(&one, 2, &other), Error::Secret, Error::Secret);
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
        Error::Node { found: NodeId(2), expected: NodeId(3) },
        Error::Node { found: NodeId(2), expected: NodeId(3) }
    );
    assert_refused!(
        handshake(&identity(4, Some(SECRET)), 2, &two),
        Error::UnknownPeer { found: NodeId(4) },
        Error::UnknownPeer { found: NodeId(4) }
    );
    // The dialer was started with the id of the node that it dials.
    assert_refused!(
        handshake(&two, 2, &two),
        Error::UnknownPeer { found: NodeId(2) },
        Error::UnknownPeer { found: NodeId(2) }
    );
    let elsewhere = Identity { cluster: 7, ..two };
    assert_refused!(
        handshake(&one, 2, &elsewhere),
        Error::Cluster { found: 7, expected: 1 },
        Error::Cluster { found: 1, expected: 7 }
    );
}

#[test]
fn a_caller_with_another_protocol_gets_no_answer() {
    let mut wrong_role = Identity::hello(
        &identity(1, Some(SECRET)),
        Role::Acceptor,
        NodeId(2),
        HelloStatus::Accepted,
        [0; NONCE_LEN],
    );
    let request = [&b"GET / HTTP/1.1\r\n"[..], &[b'x'; HELLO_LEN]].concat();
    let (error, said) = accept_bytes(&request);
    assert!(matches!(error, Error::Magic { found } if found == *b"GET "), "{error:?}");
    assert!(said.is_empty());
    let (error, said) = accept_bytes(&wrong_role.encode());
    assert!(matches!(error, Error::Hello { .. }), "{error:?}");
    assert!(said.is_empty());
    let (error, said) = accept_bytes(&wrong_role.encode()[..HELLO_LEN - 1]);
    assert!(matches!(error, Error::Closed { .. }), "{error:?}");
    assert!(said.is_empty());
    let newer = Hello { version: VERSION + 1, older_versions: 1, ..wrong_role.clone() };
    assert_eq!(Hello::decode(&newer.encode(), newer.role).unwrap(), newer);
    // A peer of another version is sent this node's version, for its log.
    wrong_role.version = VERSION + 1;
    let (error, said) = accept_bytes(&wrong_role.encode());
    assert!(matches!(error, Error::Version { found } if found == VERSION + 1), "{error:?}");
    let logged = Hello::decode(said.as_slice().try_into().unwrap(), Role::Acceptor).unwrap();
    assert_eq!((logged.version, logged.status), (VERSION, HelloStatus::Version));
}

#[test]
fn a_silent_peer_times_out() {
    block_on(async {
        let (_dialled, accepted) = pair().await;
        let mut caller = None;
        let error = Link::accept(accepted, &identity(2, None), &mut caller).await.err().unwrap();
        assert!(matches!(error, Error::Timeout { .. }), "{error:?}");
    });
    block_on(async {
        let (dialled, accepted) = pair().await;
        let one = identity(1, None);
        let two = identity(2, None);
        let mut caller = None;
        let (dialled, accepted) = tokio::join!(
            Link::dial(dialled, &one, NodeId(2), Stripe::ONLY),
            Link::accept(accepted, &two, &mut caller)
        );
        let _silent = dialled.unwrap();
        let ended = receive(accepted.unwrap().stream, Opener::new(None), |_, _| Ok(())).await;
        assert!(matches!(ended, Err(Error::Idle)), "{ended:?}");
    });
}

/// An attacker without the secret plays the acceptor and reflects the dialer's messages.
#[test]
fn a_reflected_handshake_is_rejected() {
    let one = identity(1, Some(SECRET));
    let mirror = async |stream: TcpStream, is_hello_repaired: bool| {
        let mut stream = Stream::Plain(stream);
        let mut hello: [u8; HELLO_LEN] = read(&mut stream, "hello").await.unwrap();
        if is_hello_repaired {
            let two = identity(2, Some(SECRET));
            let nonce = Hello::decode(&hello, Role::Dialer).unwrap().nonce;
            hello = two.hello(Role::Acceptor, NodeId(1), HelloStatus::Accepted, nonce).encode();
        }
        stream.write_all(&hello).await.unwrap();
        if is_hello_repaired {
            let proof: [u8; PROOF_LEN] = read(&mut stream, "proof").await.unwrap();
            stream.write_all(&encode_answer(HelloStatus::Accepted, &proof)).await.unwrap();
        }
    };
    for is_hello_repaired in [false, true] {
        let (dialled, ()) = block_on(async {
            let (dialled, accepted) = pair().await;
            let dial = Link::dial(dialled, &one, NodeId(2), Stripe::ONLY);
            tokio::join!(dial, mirror(accepted, is_hello_repaired))
        });
        let error = dialled.err().unwrap();
        match is_hello_repaired {
            // The reflected hello has the dialer's role.
            false => assert!(matches!(error, Error::Hello { .. }), "{error:?}"),
            true => assert!(matches!(error, Error::Secret), "{error:?}"),
        }
    }
}

#[test]
fn a_replayed_handshake_is_rejected() {
    let one = identity(1, Some(SECRET));
    let recorded = block_on(async {
        let (dialled, accepted) = pair().await;
        let mut accepted = Stream::Plain(accepted);
        let record = async {
            let dialer: [u8; HELLO_LEN] = read(&mut accepted, "hello").await.unwrap();
            let two = identity(2, Some(SECRET));
            let own = two.hello(Role::Acceptor, NodeId(1), HelloStatus::Accepted, [9; NONCE_LEN]);
            accepted.write_all(&own.encode()).await.unwrap();
            let proof: [u8; PROOF_LEN] = read(&mut accepted, "proof").await.unwrap();
            let transcript = Transcript { dialer, acceptor: own.encode() };
            let secret = two.secret.as_ref();
            transcript.verify(secret, Role::Dialer, &proof).unwrap();
            let answer = transcript.proof(secret, Role::Acceptor);
            accepted.write_all(&encode_answer(HelloStatus::Accepted, &answer)).await.unwrap();
            [&dialer[..], &proof].concat()
        };
        let (dialled, recorded) =
            tokio::join!(Link::dial(dialled, &one, NodeId(2), Stripe::ONLY), record);
        dialled.unwrap();
        recorded
    });
    let (error, said) = accept_bytes(&recorded);
    assert!(matches!(error, Error::Secret), "{error:?}");
    let answer = decode_answer(said[HELLO_LEN..].try_into().unwrap()).unwrap();
    assert_eq!(answer, (HelloStatus::Secret, [0; PROOF_LEN]));
}

/// Returns the sections of the golden file by title.
fn golden() -> BTreeMap<&'static str, Vec<u8>> {
    let text = include_str!("../../../testdata/format/v6/link.txt");
    let mut sections = BTreeMap::new();
    let mut title = "";
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if !line.starts_with(' ') {
            title = line;
            continue;
        }
        let hex = line.split_whitespace().last().unwrap();
        let bytes: &mut Vec<u8> = sections.entry(title).or_default();
        let digits = hex.as_bytes().chunks(2);
        bytes.extend(
            digits.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap()),
        );
    }
    sections
}

#[test]
fn the_bytes_are_those_of_the_golden_file() {
    let golden = golden();
    let one = identity(1, Some(SECRET));
    let two = identity(2, Some(SECRET));
    let nonce = |first: u8| std::array::from_fn(|at| first + u8::try_from(at).unwrap());
    let dialer = one.hello(Role::Dialer, NodeId(2), HelloStatus::Accepted, nonce(0));
    let dialer = Hello { stripe: Stripe::new(2, 4).unwrap(), ..dialer };
    let acceptor = two.hello(Role::Acceptor, NodeId(1), HelloStatus::Accepted, nonce(32));
    assert_eq!(dialer.encode()[..], golden["dialer's hello"]);
    assert_eq!(acceptor.encode()[..], golden["acceptor's hello"]);
    assert_eq!(Hello::decode(&dialer.encode(), Role::Dialer).unwrap(), dialer);
    assert_eq!(Hello::decode(&acceptor.encode(), Role::Acceptor).unwrap(), acceptor);

    let transcript = Transcript { dialer: dialer.encode(), acceptor: acceptor.encode() };
    let secret = one.secret.as_ref();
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
        ("dialer's frame 0: data", Frame::Data(b"message".to_vec())),
        ("dialer's frame 1: empty data", Frame::Data(Vec::new())),
        ("dialer's frame 2: reply", Frame::Reply(b"OK".to_vec())),
        ("dialer's frame 3: urgent", Frame::Urgent(b"well".to_vec())),
    ] {
        let sealed = sealer.seal(&frame, frame.body());
        assert_eq!([&sealed.header[..], frame.body(), sealed.tag()].concat(), golden[title]);
    }
    let mut dialers = Vec::new();
    let mut acceptors = Vec::new();
    sealer.keepalive(&mut dialers);
    assert_eq!(dialers, golden["dialer's frame 4: keepalive"]);
    Sealer::new(Some(acceptor_key)).keepalive(&mut acceptors);
    assert_eq!(acceptors, golden["acceptor's frame 0: keepalive"]);
}

#[cfg(feature = "tls")]
mod with_tls {
    use super::*;
    use crate::transport::tls::Tls;

    /// Returns the identity of node `own` with the given certificate and authority.
    fn certified(own: u64, files: &str, authority: &str) -> Identity {
        use std::os::unix::fs::PermissionsExt;
        let dir = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/tls");
        let key = dir.join(format!("{files}.key"));
        // Git does not preserve this mode.
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
        let certificate = dir.join(format!("{files}.pem"));
        let authority = dir.join(authority);
        let tls = Tls::load(&certificate, &key, &authority).unwrap();
        Identity { tls: Some(tls), ..identity(own, None) }
    }

    fn valid(own: u64) -> Identity {
        certified(own, "node", "authority.pem")
    }

    #[test]
    fn both_ends_learn_the_peers_id() {
        let (dialled, accepted) = handshake(&valid(1), 2, &valid(2));
        assert_eq!(dialled.unwrap().peer, NodeId(2));
        let accepted = accepted.unwrap();
        assert_eq!(accepted.peer, NodeId(1));
        assert!(matches!(accepted.stream, Stream::Tls(_)));
    }

    #[test]
    fn a_certificate_is_valid_for_the_nodes_of_one_cluster() {
        let posing = certified(1, "client", "authority.pem");
        assert_refused!(handshake(&posing, 2, &valid(2)), Error::Certificate, Error::Certificate);
        let posing = certified(2, "client", "authority.pem");
        assert_refused!(handshake(&valid(1), 2, &posing), Error::Io { .. }, Error::Io { .. });
        let elsewhere = certified(1, "other-node", "other-authority.pem");
        assert_refused!(handshake(&elsewhere, 2, &valid(2)), Error::Io { .. }, _);
        // This node trusts the acceptor's authority, but not the other way round.
        let elsewhere = certified(1, "other-node", "authority.pem");
        let (_, accepted) = handshake(&elsewhere, 2, &valid(2));
        assert!(matches!(accepted.err().unwrap(), Error::Io { .. }));
    }

    #[test]
    fn a_node_without_tls_reports_that_its_peer_uses_it() {
        let (dialled, accepted) = handshake(&valid(1), 2, &identity(2, None));
        let dialled = dialled.err().unwrap();
        let accepted = accepted.err().unwrap();
        assert!(accepted.to_string().contains("uses TLS"), "{accepted}");
        assert!(dialled.is_ordinary(), "{dialled}");
        let (dialled, accepted) = handshake(&identity(1, None), 2, &valid(2));
        assert!(dialled.is_err() && accepted.is_err());
    }
}
