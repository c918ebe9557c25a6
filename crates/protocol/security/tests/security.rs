//! Handshakes between identities, and the parsers of credentials with random input.

use std::{
    io,
    pin::pin,
    task::{Context, Waker},
};

use mesarch_security::{
    Authority, Authorization, Certificates, Connector, Credential, FailedLogins, Fingerprint, Identity,
    JoinToken, LoginSource,
    MachineRole::{self, Agent, Master},
    Peer, SandboxUser, SecurityMode, Trust, UserToken, is_untrusted, password,
};
use proptest::prelude::*;
use tokio::{io::AsyncWriteExt, net::TcpListener};

/// A CA with the texts that the masters store.
struct Ca {
    authority: Authority,
    generation: u64,
    cross: String,
    roots: String,
}

impl Ca {
    fn new() -> Self {
        let authority = Authority::generate().expect("a key");
        let roots = authority.certify(&authority).expect("a root");
        Self { authority, generation: 1, cross: String::new(), roots }
    }

    /// Returns the successor after this CA is retired.
    fn rotated(&self) -> Self {
        let next = Self::new();
        let cross = self.authority.certify(&next.authority).expect("a cross certificate") + &self.cross;
        Self { generation: self.generation + 2, cross, ..next }
    }

    fn certify(&self, identity: &Identity, role: MachineRole, names: &[String]) {
        let chain =
            self.authority.issue(role, &identity.as_peer(), names).expect("a certificate") + &self.cross;
        let certificates = Certificates { generation: self.generation, chain, roots: self.roots.clone() };
        identity.install(&certificates).expect("the certificate fits");
    }

    fn machine(&self, role: MachineRole) -> Identity {
        let identity = Identity::in_memory(role).expect("a key");
        self.certify(&identity, role, &[]);
        identity
    }

    fn client(&self) -> Connector {
        Connector::trusting(&Trust::from_pem(&self.roots).expect("a root"))
    }
}

/// Returns the client as the server sees it.
async fn connect(client: &Connector, server: &Identity) -> io::Result<Peer> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let accept = async { server.accept(listener.accept().await?.0, None).await };
    let connect = async {
        let (mut stream, _) = client.connect(&address).await?;
        stream.write_all(b"GET").await?;
        stream.flush().await.map(|()| stream)
    };
    let (accepted, connected) = tokio::join!(accept, connect);
    connected.and(accepted).map(|(_, peer)| peer)
}

fn machine(identity: &Identity) -> Connector {
    Connector::of_machine(identity, SecurityMode::Required)
}

/// Returns the client as the server sees it through a relay for the user `eve`.
async fn connect_through(relay: &Identity, client: &Connector, server: &Identity) -> io::Result<Peer> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?.to_string();
    let accept = async { server.accept(listener.accept().await?.0, None).await };
    let connect = async {
        let (mut stream, _) = client.connect_over(machine(relay).relay(&address, "eve").await?).await?;
        stream.write_all(b"GET").await?;
        stream.flush().await.map(|()| stream)
    };
    let (accepted, _connected) = tokio::join!(accept, connect);
    accepted.map(|(_, peer)| peer)
}

#[tokio::test]
async fn only_a_master_names_the_user_of_a_relay_and_it_lends_no_key() {
    let ca = Ca::new();
    let server = ca.machine(Master);
    for client in [ca.client(), Connector::default()] {
        let peer = connect_through(&ca.machine(Master), &client, &server).await.unwrap();
        assert_eq!(peer.relayed_for.as_deref(), Some("eve"));
        assert_eq!((peer.is_encrypted, peer.fingerprint()), (client.uses_tls(), None));
    }
    let refusal = connect_through(&ca.machine(Agent), &ca.client(), &server).await.unwrap_err();
    assert_eq!(refusal.kind(), io::ErrorKind::PermissionDenied);
}

#[tokio::test]
async fn both_sides_learn_the_role_of_the_other() {
    let ca = Ca::new();
    let master = ca.machine(Master);
    let agent = ca.machine(Agent);
    let peer = connect(&machine(&agent), &master).await.unwrap();
    assert_eq!(peer.fingerprint(), Some(agent.fingerprint()));
    assert_eq!((master.has_certified(&peer, Agent), master.has_certified(&peer, Master)), (true, false));
    let peer = connect(&ca.client().to(Agent), &agent).await.unwrap();
    assert_eq!((peer.is_encrypted, peer.fingerprint()), (true, None));
    assert!(!connect(&Connector::default(), &master).await.unwrap().is_encrypted);
}

#[tokio::test]
async fn an_agent_cannot_act_as_a_master_under_any_name() {
    let ca = Ca::new();
    let agent = Identity::in_memory(Agent).unwrap();
    let names = ["master.mesarch.invalid", "MASTER.Mesarch.invalid.", "*.mesarch.invalid", "*.*.invalid"];
    ca.certify(&agent, Agent, &names.map(str::to_owned));
    assert!(is_untrusted(&connect(&ca.client(), &agent).await.unwrap_err()));
    assert!(!ca.machine(Master).has_certified(&agent.as_peer(), Master));
}

#[tokio::test]
async fn machines_of_another_cluster_are_not_trusted() {
    let ca = Ca::new();
    let other = Ca::new();
    assert!(is_untrusted(&connect(&ca.client(), &other.machine(Master)).await.unwrap_err()));
    assert!(!ca.machine(Master).has_certified(&other.machine(Master).as_peer(), Master));
}

#[tokio::test]
async fn a_new_machine_needs_only_the_fingerprint_of_the_ca() {
    let ca = Ca::new();
    let new = Identity::in_memory(Agent).unwrap();
    let joining = Connector::joining(&new, Trust::pinned(Fingerprint::of_pem(&ca.roots).unwrap()));
    let master = ca.machine(Master);
    let peer = connect(&joining, &master).await.unwrap();
    assert_eq!((peer.fingerprint(), master.has_certified(&peer, Agent)), (Some(new.fingerprint()), false));
    // The root is public, so an impostor can send it too.
    let impostor = Ca { roots: ca.roots.clone(), ..Ca::new() }.machine(Master);
    assert!(is_untrusted(&connect(&joining, &impostor).await.unwrap_err()));
}

#[tokio::test]
async fn old_clients_follow_rotations_and_old_machines_lose_their_role() {
    let first = Ca::new();
    let master = first.machine(Master);
    let removed = first.machine(Master).as_peer();
    assert!(master.has_certified(&removed, Master));
    let third = first.rotated().rotated();
    tokio::join!(master.distrusts(&removed, Master), async { third.certify(&master, Master, &[]) });
    connect(&first.client(), &master).await.unwrap();
    connect(&third.client(), &master).await.unwrap();
    // A master that replays its log sees the older generations again.
    first.certify(&master, Master, &[]);
    assert_eq!((master.generation(), master.has_certified(&removed, Master)), (5, false));
}

#[test]
fn certificates_of_the_same_generation_replace_the_present_ones() {
    let first = Ca::new();
    let second = Ca::new();
    let master = first.machine(Master);
    second.certify(&master, Master, &[]);
    assert!(master.has_certified(&second.machine(Master).as_peer(), Master));
}

#[test]
fn an_identity_survives_a_restart() {
    let ca = Ca::new().rotated();
    let dir = tempfile::tempdir().unwrap();
    let before = Identity::open(dir.path(), Agent).unwrap();
    ca.certify(&before, Agent, &[]);
    let after = Identity::open(dir.path(), Agent).unwrap();
    assert_eq!((after.fingerprint(), after.generation()), (before.fingerprint(), 3));
    assert!(after.has_certified(&ca.machine(Master).as_peer(), Master));
}

#[tokio::test]
async fn a_new_machine_refuses_a_complete_chain_of_another_ca() {
    let ca = Ca::new();
    let new = Identity::in_memory(Agent).unwrap();
    let joining = Connector::joining(&new, Trust::pinned(Fingerprint::of_pem(&ca.roots).unwrap()));
    connect(&joining, &ca.machine(Master)).await.unwrap();
    assert!(is_untrusted(&connect(&joining, &Ca::new().machine(Master)).await.unwrap_err()));
    assert!(is_untrusted(&connect(&joining, &ca.machine(Agent)).await.unwrap_err()));
}

#[tokio::test]
async fn the_pinned_ca_replaces_the_cas_of_a_machine() {
    let old = Ca::new();
    let new = Ca::new();
    let pinned = Trust::pinned(Fingerprint::of_pem(&new.roots).unwrap());
    let joining = Connector::joining(&old.machine(Agent), pinned);
    connect(&joining, &new.machine(Master)).await.unwrap();
    assert!(is_untrusted(&connect(&joining, &old.machine(Master)).await.unwrap_err()));
}

#[tokio::test]
async fn only_optional_security_falls_back_to_plain_connections() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tokio::spawn(async move {
        let mut open = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            drop(stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await);
            open.push(stream);
        }
    });
    let ca = Ca::new();
    let joined = ca.machine(Agent);
    let new = Identity::in_memory(Agent).unwrap();
    for (connector, falls_back) in [
        (Connector::of_machine(&joined, SecurityMode::Optional), true),
        (Connector::of_machine(&new, SecurityMode::Optional), true),
        (machine(&joined), false),
        (machine(&new), false),
        (Connector::joining(&new, Trust::from_pem(&ca.roots).unwrap()), false),
        (ca.client(), false),
    ] {
        assert_eq!(connector.connect(&address).await.is_ok(), falls_back, "{connector:?}");
    }
    server.abort();
}

#[test]
fn a_machine_without_a_cluster_certifies_nobody() {
    let new = Identity::in_memory(Master).unwrap();
    let master = Ca::new().machine(Master);
    assert!(!new.has_certified(&new.as_peer(), Master));
    assert!(!new.has_certified(&master.as_peer(), Master));
    assert!(!master.has_certified(&Peer::default(), Master));
}

#[test]
fn a_peer_is_distrusted_when_its_ca_is_retired_and_not_before() {
    let ca = Ca::new();
    let master = ca.machine(Master);
    let peer = ca.machine(Master).as_peer();
    let mut distrusts = pin!(master.distrusts(&peer, Master));
    let mut is_distrusted = || distrusts.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
    assert!(!is_distrusted());
    ca.certify(&master, Master, &["renamed".to_owned()]);
    assert!(!is_distrusted());
    ca.rotated().certify(&master, Master, &[]);
    assert!(is_distrusted());
}

/// Returns the header with this token for a master or an agent, as the server reads it.
fn sent(token: &UserToken, agent: Option<Fingerprint>) -> Authorization {
    Authorization::parse(Credential::Token(token.clone()).header(agent).as_bytes()).expect("a valid header")
}

#[test]
fn a_token_is_found_in_a_file_but_a_host_name_is_not() {
    for user in ["a", "ann", "???>>>"] {
        let file = format!("master = 1\nsecret = \"{}\"\n", UserToken::generate(user).text().expose());
        assert!(UserToken::occurs_in(file.as_bytes()), "{file}");
    }
    assert!(!UserToken::occurs_in(b"mesarch.example.org mesarch.YW5u.YW5u \xff"));
}

#[test]
fn a_token_matches_only_its_hash() {
    let token = UserToken::generate("alice");
    let other = UserToken::generate("alice");
    for agent in [None, Some(Fingerprint([1; 32]))] {
        assert!(sent(&token, None).proves_token(&token.hash(), &token.proof_key(), agent));
        assert!(!sent(&other, None).proves_token(&token.hash(), &token.proof_key(), agent));
    }
}

#[test]
fn a_proof_is_valid_for_one_agent_and_one_token() {
    let token = UserToken::generate("alice");
    let agent = Some(Fingerprint([1; 32]));
    let is_valid = |proof: Authorization, at| proof.proves_token(&token.hash(), &token.proof_key(), at);
    assert!(is_valid(sent(&token, agent), agent));
    assert!(!is_valid(sent(&token, agent), Some(Fingerprint([2; 32]))));
    assert!(!is_valid(sent(&token, agent), None));
    assert!(!is_valid(sent(&UserToken::generate("alice"), agent), agent));
    assert!(!is_valid(Authorization::Proof { user: "alice".to_owned(), signature: Vec::new() }, agent));
}

#[test]
fn a_header_needs_its_own_scheme() {
    let token = Credential::Token(UserToken::generate("alice"));
    let proof = token.header(Some(Fingerprint([1; 32])));
    assert_eq!(Authorization::parse(proof.as_bytes()).unwrap().user(), "alice");
    assert_eq!(Authorization::parse(proof.to_str().unwrap().replace("Proof", "Other").as_bytes()), None);
    let user = SandboxUser("alice".to_owned());
    assert_eq!(SandboxUser::parse(user.header().as_bytes()), Some(user.clone()));
    assert_eq!(SandboxUser::parse(user.header().to_str().unwrap().replace("User", "Name").as_bytes()), None);
    assert_eq!(Authorization::parse(user.header().as_bytes()), None);
}

#[test]
fn a_password_matches_only_its_hash() {
    let hash = password::hash(&"s1".into()).unwrap();
    assert!(password::verify(&"s1".into(), &hash) && !password::verify(&"s2".into(), &hash));
    assert!(!password::verify(&"s1".into(), "s1"), "a damaged hash matches nothing");
    assert_eq!(password::hash(&"".into()), None);
    assert_eq!(password::hash(&"a".repeat(password::PASSWORD_BYTES_MAX + 1).into()), None);
}

/// Changes, removes or cuts a text at one position.
fn damaged(text: &[u8], at: prop::sample::Index, with: &[u8], is_cut: bool) -> Vec<u8> {
    let (start, rest) = text.split_at(at.index(text.len()));
    [start, with, if is_cut { &[] } else { &rest[1..] }].concat()
}

#[test]
fn white_space_around_a_token_is_ignored_by_clients_and_servers() {
    let token = UserToken::generate("alice");
    let copied = format!(" {}\r\n", token.text().expose());
    let basic =
        Credential::Password { user: "alice".to_owned(), password: copied.as_str().into() }.header(None);
    let expected = Authorization::Secret { user: "alice".to_owned(), secret: token.text().clone() };
    assert_eq!(Authorization::parse(basic.as_bytes()), Some(expected));
    assert_eq!(Credential::new(None, &copied), Some(Credential::Token(token)));
}

proptest! {
    #[test]
    fn credentials_arrive_unchanged(user in "[^:]{1,40}", secret in ".{1,40}") {
        let token = UserToken::generate(&user);
        for secret in [token.text().expose(), &secret] {
            let header = Credential::new(Some(&user), secret).unwrap().header(None);
            let expected = Authorization::Secret { user: user.clone(), secret: secret.into() };
            prop_assert_eq!(Authorization::parse(header.as_bytes()), Some(expected));
        }
    }

    #[test]
    fn a_damaged_header_is_never_the_same_credential(at: prop::sample::Index, with in prop::collection::vec(any::<u8>(), 0..3), is_cut: bool) {
        let token = Credential::Token(UserToken::generate("alice"));
        let basic = Credential::new(Some("alice"), "s1").unwrap();
        for header in [token.header(None), token.header(Some(Fingerprint([1; 32]))), basic.header(None)] {
            let changed = damaged(header.as_bytes(), at, &with, is_cut);
            // Only the case of the scheme and spaces may differ.
            let essence = |text: &[u8]| String::from_utf8_lossy(text).replace(' ', "").to_lowercase();
            let is_same = Authorization::parse(&changed) == Authorization::parse(header.as_bytes());
            prop_assert!(!is_same || essence(&changed) == essence(header.as_bytes()));
        }
    }

    #[test]
    fn join_tokens_are_read_as_written(at: prop::sample::Index, with in prop::collection::vec(any::<u8>(), 0..3), is_cut: bool) {
        let token = JoinToken::generate(Agent, Fingerprint([7; 32]), vec!["m1.example:5050".into(), "[::1]:5050".into()]);
        prop_assert_eq!(token.to_string().parse(), Ok(token.clone()));
        let changed = String::from_utf8_lossy(&damaged(token.to_string().as_bytes(), at, &with, is_cut)).into_owned();
        if let Ok(parsed) = changed.parse::<JoinToken>() {
            prop_assert_eq!(parsed.to_string(), changed.trim());
        }
    }
}

#[test]
fn only_the_same_wrong_password_is_no_new_guess() {
    let failures = FailedLogins::default();
    let address = &LoginSource::Address([10, 0, 0, 1].into());
    failures.remember_wrong(address, "ann", [1; 32], std::time::Instant::now());
    let attempts = [("ann", 1), ("ann", 2), ("bob", 1)];
    assert_eq!(
        attempts.map(|(user, byte)| failures.is_repeated(address, user, &[byte; 32])),
        [true, false, false]
    );
}
