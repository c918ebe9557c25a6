//! Determines the masters' addresses, in the same way for all tools.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use mesarch_security::flag_value;
pub use mesarch_types::address::MasterAddress;
use mesarch_types::address::{Address, entries, parse_member};

use crate::{
    Access,
    config::Config,
    dev_registry::{DevCluster, DevRegistry},
    error::ResolveError,
    learned_masters::LearnedMasters,
    local_master,
    operator::Operator,
};

/// Environment variable with the masters' addresses.
pub const MASTERS_VARIABLE: &str = "MESARCH_MASTER";
/// Address that is used if no other is known.
pub const ADDRESS_DEFAULT: &str = "127.0.0.1:5050";
/// Port of an address without a port.
pub const PORT_DEFAULT: u16 = 5050;

/// The masters of a cluster, and the source of their addresses.
#[derive(Clone, Debug)]
pub struct Masters {
    /// Addresses as `host:port`: the configured ones, then those that earlier clients have learned from the
    /// masters.
    pub addresses: Vec<String>,
    /// Source of the addresses.
    pub source: Source,
    /// TLS and the credential for these masters.
    pub access: Access,
    /// Number of configured addresses.
    configured: usize,
    learned: Option<LearnedMasters>,
}

/// Source of the masters' addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A flag, usually `--master`.
    Flag,
    /// The environment variable [`MASTERS_VARIABLE`].
    Variable,
    /// The user's configuration file, see [`Config::of_user`].
    ConfigFile(PathBuf),
    /// A context that the user has named for this command. Contains its name.
    Context(String),
    /// The user's only running development cluster. Contains its data directory.
    DevCluster(PathBuf),
    /// The master on this machine, see [`local_master`].
    LocalMaster,
    /// No other source: [`ADDRESS_DEFAULT`].
    Default,
}

/// Formats the addresses and their source, for example `m1:5050,m2:5050 (from MESARCH_MASTER)`.
impl fmt::Display for Masters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.configured().join(","), self.source.remark())
    }
}

impl Source {
    /// The text that follows the addresses.
    fn remark(&self) -> String {
        match self {
            Self::Flag => String::new(),
            Self::Variable => format!(" (from {MASTERS_VARIABLE})"),
            Self::ConfigFile(path) => format!(" (from {})", path.display()),
            Self::Context(name) => format!(" (context {name})"),
            Self::DevCluster(dir) => format!(" (`mesarch dev` in {})", dir.display()),
            Self::LocalMaster => " (from the master on this machine)".to_owned(),
            Self::Default => " (the default address)".to_owned(),
        }
    }
}

impl Masters {
    /// Adds the learned addresses, unless the user has chosen masters for this one command.
    fn new(
        mut addresses: Vec<String>,
        source: Source,
        config: &Config,
        is_chosen: bool,
    ) -> Result<Self, ResolveError> {
        let configured = addresses.len();
        let access = config.access()?.with_relays();
        let learned = LearnedMasters::of(config, &addresses).filter(|_| !is_chosen);
        for master in learned.iter().flat_map(LearnedMasters::read) {
            if !addresses.contains(&master) {
                addresses.push(master);
            }
        }
        Ok(Self { addresses, source, access, configured, learned })
    }

    /// Names the cluster in few words: by its first address and the source, for example
    /// `m1:5050,… (from MESARCH_MASTER)`.
    pub fn label(&self) -> String {
        let addresses = match self.configured() {
            [first, _, ..] => format!("{first},…"),
            addresses => addresses.concat(),
        };
        match self.source {
            Source::DevCluster(_) => format!("{addresses} (`mesarch dev`)"),
            _ => addresses + &self.source.remark(),
        }
    }

    /// The addresses that the source names.
    fn configured(&self) -> &[String] {
        &self.addresses[..self.configured.min(self.addresses.len())]
    }

    /// Adds the configured addresses that other machines can use too, such as that of a load balancer, before
    /// `members`.
    pub fn before_members(&self, members: Vec<String>) -> Vec<String> {
        // A tunnel ends on this machine.
        let is_local =
            |address: &str| ["127.", "localhost:", "[::1]:"].iter().any(|local| address.starts_with(local));
        let further =
            self.configured().iter().filter(|address| !is_local(address) && !members.contains(address));
        [further.cloned().collect(), members].concat()
    }

    /// Replaces the learned addresses by the members that the configured masters list now, and stores these.
    /// Call this before [`Masters::addresses`] are used for a change: the learned ones may belong to a
    /// cluster that a restored one has replaced.
    pub async fn refreshed(mut self) -> Self {
        if let Some(learned) = &self.learned
            && let Some(mut members) = self.operator().members_of_configured().await
        {
            learned.store(&members);
            self.addresses.truncate(self.configured);
            members.retain(|member| !self.addresses.contains(member));
            self.addresses.extend(members);
        }
        self
    }

    /// Returns a client for these masters.
    pub fn operator(&self) -> Operator {
        Operator::new(self.addresses.clone())
            .with_access(self.access.clone())
            .learning(self.learned.clone(), self.configured)
    }
}

/// Determines the masters' addresses, and the access that [`config`](crate::config) describes.
///
/// The first of these sources counts: the flag, [`MASTERS_VARIABLE`], the configuration file
/// ([`Config::of_user`]), the only running development cluster of this user, the [`local_master`],
/// [`ADDRESS_DEFAULT`].
///
/// A development cluster and the local master bring their own CA and credential. They do not count for a user
/// who has configured either, so a credential never reaches a cluster that the user has not chosen.
///
/// # Errors
/// Returns an error if several development clusters run, so that no command reaches a cluster by accident.
pub fn resolve(flag: Option<&str>) -> Result<Masters, ResolveError> {
    let config = Config::of_user()?.with_environment();
    let dev_clusters = match DevRegistry::of_user() {
        Some(registry) if !config.has_access_settings() => registry.running(),
        _ => Vec::new(),
    };

    if let Some((addresses, source)) = named_addresses(flag, &config)? {
        let is_named = |dev: &&DevCluster| addresses.iter().all(|address| dev.masters.contains(address));
        if let Some(dev) = dev_clusters.iter().find(is_named) {
            return Masters::new(addresses, source, &config_of(dev)?, true);
        }

        let is_chosen = source == Source::Flag;
        return Masters::new(addresses, source, &config, is_chosen);
    }

    match &dev_clusters[..] {
        [] => {}
        [dev] => return masters_of(dev),
        several => {
            let clusters = several.iter().map(masters_of).collect::<Result<_, _>>()?;
            return Err(ResolveError::SeveralDev { clusters });
        }
    }

    if let Some(keys) = local_master::keys(&config)
        && let Some(members) = local_master::addresses(&keys)
    {
        let config = Config { master_keys: Some(keys), ..Config::default() };
        return Masters::new(members, Source::LocalMaster, &config, false);
    }
    Masters::new(vec![ADDRESS_DEFAULT.to_owned()], Source::Default, &config, false)
}

fn masters_of(dev: &DevCluster) -> Result<Masters, ResolveError> {
    Masters::new(dev.masters.clone(), Source::DevCluster(dev.dir.clone()), &config_of(dev)?, true)
}

fn config_of(dev: &DevCluster) -> Result<Config, ResolveError> {
    match &dev.config {
        Some(path) => Config::read(path),
        None => Ok(Config::default()),
    }
}

/// Like [`resolve`], for a context that the user has just named. Environment variables do not override its
/// settings.
///
/// # Errors
/// Returns an error if there is no such context, or if it is invalid.
pub fn resolve_context(name: &str, flag: Option<&str>) -> Result<Masters, ResolveError> {
    let config = Config::main_file()?.of_context(name)?;
    let addresses = match flag {
        Some(text) => parse_setting(text, "--master")?,
        None => parse_setting(config.master.as_deref().unwrap_or_default(), "master")?,
    };
    Masters::new(addresses, Source::Context(name.to_owned()), &config, flag.is_some())
}

/// Returns the addresses that the user has named, if any.
fn named_addresses(
    flag: Option<&str>,
    config: &Config,
) -> Result<Option<(Vec<String>, Source)>, ResolveError> {
    if let Some(text) = flag {
        return Ok(Some((parse_setting(text, "--master")?, Source::Flag)));
    }
    if let Some(text) = std::env::var(MASTERS_VARIABLE).ok().filter(|text| !text.trim().is_empty()) {
        return Ok(Some((parse_setting(&text, MASTERS_VARIABLE)?, Source::Variable)));
    }

    let Some(text) = &config.master else { return Ok(None) };
    let addresses = parse_setting(text, "master")
        .map_err(|error| ResolveError::Config { path: config.path.clone(), reason: error.to_string() })?;
    Ok(Some((addresses, Source::ConfigFile(config.path.clone()))))
}

/// Like [`parse`], and `file:///PATH` stands for the content of the file. The text must therefore come from
/// the user, never from a peer.
pub fn parse_setting(text: &str, origin: &'static str) -> Result<Vec<String>, ResolveError> {
    parse(&flag_value::text(text).map_err(|reason| ResolveError::File { origin, reason })?, origin)
}

/// Parses a list of at least one address, and adds missing ports. Errors name `origin`, the flag or variable.
pub fn parse(text: &str, origin: &'static str) -> Result<Vec<String>, ResolveError> {
    if text.contains("zk://") {
        return Err(ResolveError::ZooKeeper(origin));
    }
    let wrong = |entry: &str| ResolveError::Address { text: entry.to_owned(), origin };
    if entries(text).next().is_none() {
        return Err(wrong(text));
    }
    let with_port = |address: Address| address.with_port_or(PORT_DEFAULT);
    entries(text).map(|entry| Address::parse(entry).map(with_port).ok_or_else(|| wrong(entry))).collect()
}

/// Parses `1=host:raftport/clientport,…` into addresses by node id. An empty text means no masters. If
/// clients use another host than the masters, the form is `1=host:raftport/host:clientport`.
pub fn parse_members(text: &str) -> Result<BTreeMap<u64, MasterAddress>, String> {
    let mut masters = BTreeMap::new();
    for entry in entries(text) {
        let (node, address) = parse_member(entry).ok_or_else(|| {
            format!("{entry:?} is not number=host:raftport/clientport; write an IPv6 address as [fd00::1]")
        })?;
        if masters.insert(node, address).is_some() {
            return Err(format!("number {node} is given twice"));
        }
    }
    Ok(masters)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_get_the_default_port_or_are_rejected() {
        let table = [
            ("a", Ok(vec!["a:5050"])),
            ("a:1,b:2, c", Ok(vec!["a:1", "b:2", "c:5050"])),
            ("http://a:1/", Ok(vec!["a:1"])),
            ("[::1]:7", Ok(vec!["[::1]:7"])),
            ("[::1]", Ok(vec!["[::1]:5050"])),
            ("", Err("\"\"")),
            ("a:1,,b:2,", Ok(vec!["a:1", "b:2"])),
            ("a:1\r\nb:2\n", Ok(vec!["a:1", "b:2"])),
            ("fd00::2", Ok(vec!["[fd00::2]:5050"])),
            ("file:///etc/hostname", Err("\"file:///etc/hostname\"")),
            ("a b", Err("\"a b\"")),
            ("a:x", Err("\"a:x\"")),
            ("a:0", Err("\"a:0\"")),
            (":5050", Err("\":5050\"")),
            ("zk://a:2181/mesos", Err("--master names ZooKeeper")),
        ];
        for (text, expect) in table {
            match (parse(text, "--master"), expect) {
                (Ok(found), Ok(expect)) => assert_eq!(found, expect, "{text}"),
                (Err(error), Err(part)) => assert!(error.to_string().contains(part), "{error}"),
                (found, expect) => panic!("{text}: {found:?}, expected {expect:?}"),
            }
        }
    }

    #[test]
    fn the_config_file_names_the_masters() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.toml");
        let read = |text: &str| {
            std::fs::write(&path, text).unwrap();
            let found = Config::read(&path).and_then(|config| named_addresses(None, &config));
            found.map(|named| named.map(|(addresses, _)| addresses)).map_err(|error| error.to_string())
        };
        assert_eq!(read("master = \"m1,m2:7\""), Ok(Some(vec!["m1:5050".to_owned(), "m2:7".to_owned()])));
        for (text, part) in [("masters = 1", "masters"), ("master = \"a:x\"", "a:x"), ("master", "expected")]
        {
            let error = read(text).unwrap_err();
            assert!(error.contains("config.toml") && error.contains(part), "{error}");
        }
    }

    #[test]
    fn initial_masters_are_parsed_or_rejected() {
        let masters = parse_members("1=10.0.0.1:5052/5050, 2=m2:7/8,").unwrap();
        assert_eq!(
            masters[&1],
            MasterAddress { raft: "10.0.0.1:5052".into(), client: "10.0.0.1:5050".into() }
        );
        assert_eq!(masters[&2], MasterAddress { raft: "m2:7".into(), client: "m2:8".into() });
        assert!(parse_members("").unwrap().is_empty());
        for wrong in ["1", "x=h:1/2", "1=h:1", "1=h/2", "1=:1/2", "1=h:x/2", "1=h:1/0"] {
            let error = parse_members(wrong).unwrap_err();
            assert!(error.contains(wrong), "{error}");
        }
        assert!(parse_members("1=h:1/2,1=h:3/4").unwrap_err().contains("twice"));
    }

    #[test]
    fn the_ipv6_address_of_a_member_needs_brackets() {
        assert_eq!(parse_members("3=[fd00::3]:1/2").unwrap()[&3].client, "[fd00::3]:2");
        for wrong in ["3=fd00::3:1/2", "3=a:1/fd00::3:2"] {
            assert!(parse_members(wrong).unwrap_err().contains("[fd00::1]"));
        }
    }
}
