//! Tests for each kind of credential that a master accepts, and for each way in which it can be wrong.

use std::{net::IpAddr, path::PathBuf, sync::Arc};

use mesarch_consensus::{Members, NodeInfo};
use mesarch_http_server::{
    AuthenticationError::{self, Invalid, Missing, TooManyFailures, Unavailable},
    Caller, CallerKind, Client,
};
use mesarch_security::{
    Credential, Fingerprint, Identity, LoginSource,
    MachineRole::{self, Agent, Master},
    Peer, SealingKey, SecurityMode, UserToken, password,
};
use mesarch_state::model::{self, AgentKey, Revocation, Security, User, Verifier};
use mesarch_types::{
    NodeId,
    acl::{Acls, Action},
};
use tokio::sync::watch;

use crate::security::{Authenticator, KeyFile, MasterKeys, credential};

const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);
/// More attempts than the limit for failed logins allows, also on a slow machine.
const ATTEMPTS_MAX: usize = 200;

/// A master with a CA, and with ACLs that allow nothing.
struct Fixture {
    keys: MasterKeys,
    security: watch::Sender<Arc<Security>>,
    members: watch::Sender<Members>,
    authenticator: Authenticator,
}

impl Fixture {
    fn new(mode: SecurityMode) -> Self {
        let identity = Identity::in_memory(Master).expect("a key");
        let keys = MasterKeys {
            mode,
            identity: Some(identity.clone()),
            key_file: KeyFile::in_memory(SealingKey::generate()),
            dir: PathBuf::new(),
        };
        let authority = keys.new_authority(None, &keys.key_file.ring(None)).expect("a CA");
        let certificates = keys.certify(&authority, Master, &identity.as_peer(), &[]).expect("certificates");
        identity.install(&certificates).expect("they fit");
        let (security, receiver) = watch::channel(Arc::default());
        let members = watch::Sender::default();
        let authenticator = Authenticator::new(keys.clone(), receiver, members.subscribe());
        let fixture = Self { authenticator, keys, security, members };
        fixture.change(|security| {
            (security.authority, security.acls) = (Some(Arc::new(authority)), Some(Arc::default()));
        });
        fixture
    }

    fn change(&self, change: impl FnOnce(&mut Security)) {
        self.security.send_modify(|security| change(Arc::make_mut(security)));
        self.authenticator.refresh();
    }

    fn set_user(&self, name: &str, is_admin: bool, verifier: Verifier) {
        self.change(|security| {
            drop(security.users.insert(
                name.to_owned(),
                Arc::new(User::new(
                    is_admin,
                    model::Credential { verifier, created: Default::default(), expires: None },
                )),
            ))
        });
    }

    fn with_token(&self, name: &str, is_admin: bool) -> Credential {
        let token = UserToken::generate(name);
        self.set_user(name, is_admin, credential(&token, None).verifier);
        Credential::Token(token)
    }

    fn with_password(&self, name: &str, text: &str) -> Credential {
        self.set_user(name, false, Verifier::Password(password::hash(&text.into()).expect("a hash")));
        basic(name, text)
    }

    fn machine(&self, role: MachineRole) -> Peer {
        let identity = Identity::in_memory(role).expect("a key");
        let authority = self.security.borrow().authority.clone().expect("a CA");
        let certificates =
            self.keys.certify(&authority, role, &identity.as_peer(), &[]).expect("certificates");
        identity.install(&certificates).expect("they fit");
        identity.as_peer()
    }

    /// Returns a master that is the member with this node id.
    fn member(&self, node: u64) -> Peer {
        let peer = self.machine(Master);
        self.change(|security| security.master_keys.extend(peer.fingerprint().map(|key| (node, key.0))));
        self.members.send_modify(|members| drop(members.learners.insert(NodeId(node), NodeInfo::default())));
        peer
    }

    async fn request(
        &self,
        peer: Peer,
        credential: Option<&Credential>,
    ) -> Result<Arc<Caller>, AuthenticationError> {
        let header = credential.map(|credential| credential.header(None));
        let header = header.as_ref().map(|header| header.as_bytes());
        self.authenticator.authenticate(&Client::new(ADDRESS, peer), header).await
    }

    async fn login(&self, credential: &Credential) -> Result<Arc<Caller>, AuthenticationError> {
        self.request(Peer::default(), Some(credential)).await
    }

    async fn fail_until_limited(&self, credential: &Credential) {
        for _ in 0..ATTEMPTS_MAX {
            if matches!(self.login(credential).await, Err(TooManyFailures(_))) {
                return;
            }
        }
        panic!("no limit for {credential:?}");
    }
}

fn basic(user: &str, password: &str) -> Credential {
    Credential::Password { user: user.to_owned(), password: password.into() }
}

fn may_drain(caller: &Caller) -> bool {
    caller.permissions.allows(Action::DrainAgent, None)
}

fn permissive() -> Option<Arc<Acls>> {
    Some(Arc::new(Acls { permissive: true, ..Acls::default() }))
}

#[tokio::test]
async fn a_token_identifies_only_its_own_user() {
    let master = Fixture::new(SecurityMode::Required);
    let ann = master.with_token("ann", false);
    let root = master.with_token("root", true);
    let caller = master.login(&ann).await.unwrap();
    assert_eq!((caller.name(), caller.is_admin, may_drain(&caller)), ("ann", false, false));
    assert!(master.login(&root).await.unwrap().is_admin);
    let Credential::Token(of_ann) = &ann else { panic!("a token") };
    for wrong in [
        Credential::Token(UserToken::generate("ann")),
        Credential::Token(UserToken::generate("unknown")),
        basic("root", of_ann.text().expose()),
    ] {
        assert_eq!(master.login(&wrong).await.err(), Some(Invalid), "{wrong:?}");
    }
}

#[tokio::test]
async fn a_proof_needs_the_token_of_its_user_and_its_agent() {
    let master = Fixture::new(SecurityMode::Required);
    let ann = master.with_token("ann", false);
    let agent = Some(Fingerprint([1; 32]));
    master.with_password("bob", "s1");
    let refusal = async |credential: &Credential, at| {
        master
            .authenticator
            .verify(credential.header(agent).as_bytes(), &LoginSource::Address(ADDRESS), at)
            .await
            .err()
    };
    assert_eq!(refusal(&ann, agent).await, None);
    assert_eq!(refusal(&ann, Some(Fingerprint([2; 32]))).await, Some(Invalid));
    assert_eq!(refusal(&ann, None).await, Some(Invalid));
    for user in ["ann", "bob"] {
        assert_eq!(
            refusal(&Credential::Token(UserToken::generate(user)), agent).await,
            Some(Invalid),
            "{user}"
        );
    }
}

#[tokio::test]
async fn a_wrong_password_is_refused_before_and_after_the_right_one_is_cached() {
    let master = Fixture::new(SecurityMode::Required);
    let right = master.with_password("ann", "s1");
    let wrong = basic("ann", "s2");
    for (credential, refusal) in [
        (&wrong, Some(Invalid)),
        (&wrong, Some(Invalid)),
        (&right, None),
        (&wrong, Some(Invalid)),
        (&right, None),
    ] {
        assert_eq!(master.login(credential).await.err(), refusal);
    }
    let new = master.with_password("ann", "s2");
    assert_eq!(master.login(&right).await.err(), Some(Invalid));
    assert_eq!(master.login(&new).await.err(), None);
}

#[tokio::test]
async fn a_password_that_is_replaced_during_its_check_is_refused_and_not_cached() {
    let master = Fixture::new(SecurityMode::Required);
    let old = master.with_password("ann", "s1");
    let new = basic("ann", "s2");
    let replacement = Verifier::Password(password::hash(&"s2".into()).unwrap());
    let mut login = std::pin::pin!(master.login(&old));
    // The first poll starts the hash on another thread. On a busy machine, the hash may end within this poll.
    if futures::poll!(&mut login).is_ready() {
        return;
    }
    master.set_user("ann", false, replacement);
    // A proof adds the new user to the cache, and needs no hash.
    let proof = Credential::Token(UserToken::generate("ann")).header(Some(Fingerprint([1; 32])));
    master.authenticator.verify(proof.as_bytes(), &LoginSource::Address(ADDRESS), None).await.unwrap_err();
    assert_eq!(login.await.err(), Some(Invalid));
    assert_eq!(master.login(&old).await.err(), Some(Invalid));
    assert_eq!(master.login(&new).await.err(), None);
}

#[tokio::test]
async fn guesses_are_limited_but_do_not_lock_out_a_token() {
    let master = Fixture::new(SecurityMode::Required);
    let ann = master.with_token("ann", false);
    let bob = master.with_password("bob", "s1");
    // After a success, the limit is 1000 failures.
    for _ in 0..2000 {
        master.login(&bob).await.expect("right passwords do not count");
    }
    master.fail_until_limited(&basic("ann", "guess")).await;
    assert!(master.login(&ann).await.is_ok() && master.login(&bob).await.is_ok());
    // The limit frees attempts all the time, so a single round could miss it.
    for guess in 0..100_000 {
        master.login(&basic("bob", &guess.to_string())).await.unwrap_err();
        if matches!(master.login(&bob).await, Err(TooManyFailures(_))) {
            assert!(guess >= 500, "{guess} wrong passwords lock out a known address");
            return;
        }
    }
    panic!("the right password still confirms a guess");
}

#[tokio::test]
async fn a_proved_password_outlasts_failed_logins_but_not_a_new_password() {
    let master = Fixture::new(SecurityMode::Required);
    let caller = master.login(&master.with_password("ann", "s1")).await.unwrap();
    for guess in 0..2000 {
        master.login(&basic("ann", &guess.to_string())).await.unwrap_err();
    }
    assert!(master.authenticator.renew(&caller).is_some());
    master.with_password("ann", "s2");
    assert!(master.authenticator.renew(&caller).is_none());
}

#[tokio::test]
async fn a_repeated_wrong_password_does_not_lock_out_the_right_one() {
    let master = Fixture::new(SecurityMode::Required);
    let right = master.with_password("ann", "s1");
    for _ in 0..ATTEMPTS_MAX {
        master.login(&basic("ann", "old")).await.unwrap_err();
    }
    assert!(master.login(&right).await.is_ok());
}

#[tokio::test]
async fn a_wrong_token_is_called_wrong_however_often_it_is_sent() {
    let master = Fixture::new(SecurityMode::Required);
    master.with_token("ann", false);
    for user in ["ann", "removed"] {
        let token = Credential::Token(UserToken::generate(user));
        for _ in 0..ATTEMPTS_MAX {
            assert_eq!(master.login(&token).await.err(), Some(Invalid));
        }
    }
}

#[tokio::test]
async fn wrong_tokens_do_not_lock_out_the_password() {
    let master = Fixture::new(SecurityMode::Required);
    let right = master.with_password("ann", "s1");
    for _ in 0..ATTEMPTS_MAX {
        master.login(&Credential::Token(UserToken::generate("ann"))).await.unwrap_err();
    }
    assert!(master.login(&right).await.is_ok());
}

#[tokio::test]
async fn only_the_certificate_of_a_master_replaces_a_credential() {
    let master = Fixture::new(SecurityMode::Required);
    let foreign = Fixture::new(SecurityMode::Required);
    let caller = master.request(master.member(2), None).await.unwrap();
    assert_eq!((&caller.kind, caller.is_admin), (&CallerKind::Master, true));
    for peer in [Peer::default(), master.machine(Agent), foreign.machine(Master)] {
        assert_eq!(master.request(peer, None).await.err(), Some(Missing));
    }
    // A master that forwards a request has only the rights of its user.
    let ann = master.with_token("ann", false);
    assert!(!master.request(master.member(2), Some(&ann)).await.unwrap().is_admin);
    assert_eq!(master.request(master.member(2), Some(&basic("ann", "x"))).await.err(), Some(Invalid));
}

#[test]
fn the_stored_key_of_an_agent_overrides_its_certificate() {
    let master = Fixture::new(SecurityMode::Required);
    let foreign = Fixture::new(SecurityMode::Required);
    let agent = master.machine(Agent);
    assert!(master.authenticator.is_agent(&agent));
    for stranger in [Peer::default(), master.machine(Master), foreign.machine(Agent)] {
        assert!(!master.authenticator.is_agent(&stranger));
    }
    let key = AgentKey { nonce: [1; 16], revocation: Some(Revocation::Replaced), host: String::new() };
    master.change(|security| drop(security.agent_keys.insert(agent.fingerprint().unwrap().0, key)));
    assert!(!master.authenticator.is_agent(&agent));
}

#[tokio::test]
async fn a_master_without_a_ca_admits_strangers_only_if_security_is_optional() {
    for mode in [SecurityMode::Required, SecurityMode::Optional] {
        let master = Fixture::new(mode);
        master.change(|security| security.authority = None);
        match master.request(Peer::default(), None).await {
            Ok(caller) => assert!(mode == SecurityMode::Optional && caller.is_admin),
            Err(error) => assert!(mode == SecurityMode::Required && matches!(error, Unavailable(_))),
        }
    }
}

#[tokio::test]
async fn a_stranger_is_no_administrator_once_the_cluster_has_one() {
    let master = Fixture::new(SecurityMode::Optional);
    let authority = master.security.borrow().authority.clone();
    master.change(|security| security.authority = None);
    let before = master.request(Peer::default(), None).await.unwrap();
    master.change(|security| security.authority = authority);
    assert!(before.outdated.is_cancelled());
    let after = master.login(&basic("unknown", "s1")).await.unwrap();
    assert_eq!((&after.kind, after.is_admin, may_drain(&after)), (&CallerKind::Anonymous, false, false));
    master.with_token("ann", false);
    assert!(!after.outdated.is_cancelled());
    assert_eq!(master.login(&basic("ann", "s1")).await.err(), Some(Invalid));
}

#[tokio::test]
async fn a_reset_or_a_removal_revokes_only_that_user() {
    let master = Fixture::new(SecurityMode::Required);
    let tokens = ["ann", "bob", "carl"].map(|name| master.with_token(name, false));
    let mut callers = Vec::new();
    for token in &tokens {
        callers.push(master.login(token).await.unwrap());
    }
    master.with_token("ann", false);
    master.change(|security| drop(security.users.remove("bob")));
    for ((token, caller), is_revoked) in tokens.iter().zip(callers).zip([true, true, false]) {
        assert_eq!(caller.revoked.is_cancelled(), is_revoked, "{caller:?}");
        assert_eq!(master.login(token).await.is_err(), is_revoked, "{caller:?}");
    }
}

#[tokio::test]
async fn new_acls_replace_the_cached_permissions() {
    let master = Fixture::new(SecurityMode::Required);
    master.change(|security| security.acls = permissive());
    let ann = master.with_token("ann", false);
    let root = master.with_token("root", true);
    let before = master.login(&ann).await.unwrap();
    let admin = master.login(&root).await.unwrap();
    assert!(may_drain(&before));
    master.change(|security| security.acls = Some(Arc::default()));
    assert!(
        before.outdated.is_cancelled() && !before.revoked.is_cancelled() && !admin.outdated.is_cancelled()
    );
    assert!(!may_drain(&master.login(&ann).await.unwrap()));
}

#[tokio::test]
async fn a_changed_account_replaces_the_cached_permissions_of_its_user() {
    let master = Fixture::new(SecurityMode::Required);
    let ann = master.with_token("ann", false);
    master.change(|security| {
        Arc::make_mut(security.users.get_mut("ann").unwrap()).teams.insert("shop".into());
    });

    for account in [None, Some("ann"), Some("anna"), None] {
        let account = account.map(str::to_owned);
        let by_user = account.clone().map(|account| ("ann".to_owned(), account));
        master.change(|security| security.unix_users = by_user.into_iter().collect());
        assert_eq!(master.login(&ann).await.unwrap().permissions.rights().unix_user, account);
    }
}

#[tokio::test]
async fn a_changed_team_replaces_the_cached_permissions_of_its_members() {
    let master = Fixture::new(SecurityMode::Required);
    let ann = master.with_token("ann", false);
    master.change(|security| {
        _ = Arc::make_mut(security.users.get_mut("ann").unwrap()).teams.insert("shop".into())
    });
    for may_publish in [false, true, false] {
        let team = mesarch_types::team::Team {
            name: "shop".into(),
            unix_user: "www".into(),
            may_publish,
            may_use_agent_network: false,
            may_borrow: false,
        };
        master.change(|security| drop(security.teams.insert("shop".into(), Arc::new(team))));
        assert_eq!(master.login(&ann).await.unwrap().permissions.rights().teams[0].may_publish, may_publish);
    }
}

#[tokio::test]
async fn a_token_that_expires_or_is_removed_ends_alone() {
    let master = Fixture::new(SecurityMode::Required);
    let first = master.with_token("ann", false);
    let edit = |edit: &dyn Fn(&mut User)| {
        master.change(|security| edit(Arc::make_mut(security.users.get_mut("ann").unwrap())))
    };
    let short = UserToken::generate("ann");
    let removed = UserToken::generate("ann");
    let expires = Some(mesarch_types::WallMillis(crate::replica::clock::wall_now().0 + 2000));
    let stored = [credential(&short, expires), credential(&removed, None)];
    edit(&|user| user.credentials.extend(stored.clone()));
    assert_eq!(master.authenticator.last_use("ann", &stored[0]), None);
    let tokens = [first, Credential::Token(short), Credential::Token(removed)];
    let mut callers = Vec::new();
    for token in &tokens {
        callers.push(master.login(token).await.unwrap());
    }
    assert!(master.authenticator.last_use("ann", &stored[0]).is_some());
    edit(&|user| drop(user.credentials.pop()));
    tokio::time::sleep(std::time::Duration::from_millis(2100)).await;
    for ((token, caller), has_ended) in tokens.iter().zip(callers).zip([false, true, true]) {
        assert_eq!(
            (master.login(token).await.is_err(), caller.revoked.is_cancelled()),
            (has_ended, has_ended)
        );
    }
}

#[test]
fn the_reported_refusals_of_each_user_are_limited() {
    let master = Fixture::new(SecurityMode::Required);
    let reported = |name: &str| {
        let caller = Caller::new(CallerKind::User(name.into()), Arc::default());
        (0..ATTEMPTS_MAX).filter(|_| master.authenticator.may_report_refusal(&caller)).count()
    };
    assert!(["ann", "bob"].map(reported).iter().all(|count| (20..30).contains(count)));
}

#[tokio::test]
async fn the_certificate_of_a_master_counts_only_with_the_key_of_a_member() {
    let master = Fixture::new(SecurityMode::Required);
    let removed = master.member(2);
    let staying = master.member(3);
    let forged = master.machine(Master);
    let before = master.request(removed.clone(), None).await.unwrap();
    let other = master.request(staying.clone(), None).await.unwrap();
    master.members.send_modify(|members| drop(members.learners.remove(&NodeId(2))));
    for peer in [removed, forged] {
        assert!(!master.authenticator.is_master(&peer));
        assert_eq!(master.request(peer, None).await.err(), Some(AuthenticationError::NoMember));
    }
    master.authenticator.refresh();
    assert!(before.revoked.is_cancelled() && !other.revoked.is_cancelled());
    let own = master.keys.identity.as_ref().unwrap().as_peer();
    assert!(master.authenticator.is_master(&own) && master.authenticator.is_master(&staying));
}
