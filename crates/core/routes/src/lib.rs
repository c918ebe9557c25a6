//! The table by which a forwarder routes connections to the instances of services, and the rules for who may
//! reach whom. The leader computes a table for each agent, and sends only its changes. The agent passes them
//! on to its forwarder.
//!
//! - [`Table::changes_since`] and [`Table::apply`] keep two copies equal.
//! - [`Table::lookup`] answers the DNS queries of a container.
//! - [`Table::services_at`] decides at the caller's forwarder, and [`Table::admits`] at the target's.
//!
//! # Invariants
//!
//! - No I/O, no clock, no randomness.
//! - A clone is cheap, and the cost of a difference between related tables grows only with its size.

mod open_ports;

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use imbl::{OrdMap, ordmap::DiffItem};
use mesarch_proto::forwarder::{
    Destination, GoneAgents, Instance, InstanceName, Service, ServiceUpdate, TableUpdate, instance::State,
};

pub use open_ports::{OpenPort, OpenPorts};

/// Returns true if forwarders may open connections to the instance.
pub fn gets_connections(instance: &Instance) -> bool {
    matches!(instance.state(), State::Ready | State::Running | State::Silent)
}

/// Returns true if the agent of the instance does not answer the leader.
pub fn has_silent_agent(instance: &Instance) -> bool {
    matches!(instance.state(), State::Silent | State::Replaced)
}

/// The meaning of a host name in a container.
#[derive(Clone, Debug, PartialEq)]
pub enum Lookup {
    /// The container's own address, on which it can listen.
    Caller,
    /// One address for each item.
    Destinations(Vec<Destination>),
}

/// The routes of one agent.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Table {
    /// Id of the agent.
    pub agent: Arc<str>,
    /// Services by their names, which have the form `STACK/SERVICE`.
    pub services: OrdMap<Arc<str>, Arc<Route>>,
    /// Ids of the agents that were marked gone last. Their open connections must end.
    pub gone_agents: Arc<[String]>,
    /// The addresses of all agents and their open ports, for the agent's packet rules.
    pub open_ports: OpenPorts,
}

/// A service with its instances.
#[derive(Clone, Debug, Default)]
pub struct Route {
    /// The fields that all instances share.
    pub service: Service,
    /// Instances by task id.
    pub instances: OrdMap<Arc<str>, Arc<Instance>>,
}

/// The digest covers everything else.
impl PartialEq for Route {
    fn eq(&self, other: &Self) -> bool {
        self.service.digest == other.service.digest
    }
}

impl Route {
    /// Returns true if the instances of this service may connect to those of the service `name`.
    pub fn may_reach(&self, name: &str, target: &Self) -> bool {
        let is_linked =
            self.service.links.values().any(|link| link.service == name && link.role == target.service.role);
        let is_in_stack = self.service.framework == target.service.framework;
        self.service.is_caller && (is_in_stack || is_linked || self.shares_network(target))
    }

    /// Returns true if both services are in one external network. Each role has its own networks.
    fn shares_network(&self, other: &Self) -> bool {
        self.service.role == other.service.role
            && self.service.networks.iter().any(|network| other.service.networks.contains(network))
    }

    /// The top-level role, for whose share the connections of the service count.
    pub fn team(&self) -> &str {
        self.service.role.split('/').next().unwrap_or_default()
    }

    fn changes_since(&self, old: Option<&Self>) -> ServiceUpdate {
        let service = Some(self.service.clone());
        let empty = OrdMap::new();
        let mut update = ServiceUpdate { service, is_complete: old.is_none(), ..ServiceUpdate::default() };
        for item in old.map_or(&empty, |old| &old.instances).diff(&self.instances) {
            match item {
                DiffItem::Add(task, instance) | DiffItem::Update { new: (task, instance), .. } => {
                    update.instances.insert(task.to_string(), Instance::clone(instance));
                }
                DiffItem::Remove(task, _) => update.removed.push(task.to_string()),
            }
        }
        update
    }
}

/// Returns true if `host` is a name or an alias of the service `name`, which has the form `STACK/SERVICE`.
fn has_host_name(name: &str, route: &Route, host: &str) -> bool {
    if route.service.aliases.iter().any(|alias| alias.eq_ignore_ascii_case(host)) {
        return true;
    }

    let Some((stack, service)) = name.split_once('/') else { return false };
    if service.eq_ignore_ascii_case(host) {
        return true;
    }

    // Swarm names a service `STACK_SERVICE`, and so does the template `{{.Service.Name}}`. The name of a
    // stack has no `_`.
    let Some((first, rest)) = host.split_once('_') else { return false };
    first.eq_ignore_ascii_case(stack) && rest.eq_ignore_ascii_case(service)
}

impl Table {
    /// Returns the update that turns `old` into this table.
    pub fn changes_since(&self, old: &Self) -> TableUpdate {
        let mut update = TableUpdate {
            agent: self.agent.to_string(),
            open_ports: self.open_ports.changes_since(&old.open_ports),
            ..TableUpdate::default()
        };
        if self.gone_agents != old.gone_agents {
            update.gone_agents = Some(GoneAgents { ids: self.gone_agents.to_vec() });
        }

        for item in old.services.diff(&self.services) {
            match item {
                DiffItem::Add(name, route) => {
                    update.services.insert(name.to_string(), route.changes_since(None));
                }
                DiffItem::Update { old: (_, old), new: (name, route) } => {
                    update.services.insert(name.to_string(), route.changes_since(Some(old)));
                }
                DiffItem::Remove(name, _) => update.removed.push(name.to_string()),
            }
        }
        update
    }

    /// The digest of each service.
    pub fn digests(&self) -> BTreeMap<String, u64> {
        self.services.iter().map(|(name, route)| (name.to_string(), route.service.digest)).collect()
    }

    /// The digest of the published services and of where their instances run. The leader sends the same ones
    /// to all agents.
    ///
    /// Readiness does not count: the absence of an agent changes that of its own instances, while its routes
    /// stay right.
    pub fn published_digest(&self) -> u64 {
        let published = self.services.values().filter(|route| !route.service.published.is_empty());
        published.fold(0, |sum, route| sum.wrapping_add(route.service.location_digest))
    }

    /// Returns the update for a table of which only the [digests](Self::digests) are known. The open
    /// ports have [a digest of their own](OpenPorts::changes_since_digest).
    pub fn changes_since_digests(&self, digests: &BTreeMap<String, u64>) -> TableUpdate {
        let changed =
            self.services.iter().filter(|(name, route)| digests.get(&***name) != Some(&route.service.digest));
        TableUpdate {
            agent: self.agent.to_string(),
            services: changed.map(|(name, route)| (name.to_string(), route.changes_since(None))).collect(),
            removed: digests.keys().filter(|name| self.route(name).is_none()).cloned().collect(),
            gone_agents: Some(GoneAgents { ids: self.gone_agents.to_vec() }),
            open_ports: None,
        }
    }

    /// Applies an update.
    pub fn apply(&mut self, update: TableUpdate) {
        self.agent = update.agent.into();
        if let Some(gone_agents) = update.gone_agents {
            self.gone_agents = gone_agents.ids.into();
        }
        if let Some(open_ports) = &update.open_ports {
            self.open_ports.apply(open_ports);
        }

        for name in update.removed {
            self.services.remove(name.as_str());
        }

        for (name, update) in update.services {
            let known = if update.is_complete { None } else { self.route(&name) };
            let mut instances = known.map(|route| route.instances.clone()).unwrap_or_default();
            for task in update.removed {
                instances.remove(task.as_str());
            }
            for (task, instance) in update.instances {
                instances.insert(task.into(), Arc::new(instance));
            }

            let service = update.service.unwrap_or_default();
            self.services.insert(name.into(), Arc::new(Route { service, instances }));
        }
    }

    /// Returns the table without the instances on this agent that do not run, because another task may get
    /// their ports. `runs` gets the ids of a framework and a task.
    pub fn without_ended(&self, runs: impl Fn(&str, &str) -> bool) -> Self {
        let mut table = self.clone();
        for (name, route) in &self.services {
            let local = route.instances.iter().filter(|(_, instance)| self.is_local(instance));
            let ended = local.map(|(task, _)| task).filter(|task| !runs(&route.service.framework, task));
            let ended: Vec<_> = ended.collect();
            if ended.is_empty() {
                continue;
            }

            // Routes are compared by their digests.
            let mut hasher = DefaultHasher::new();
            (route.service.digest, &ended).hash(&mut hasher);
            let mut route = Route::clone(route);
            route.service.digest = hasher.finish();
            for task in ended {
                route.instances.remove(&**task);
            }
            table.services.insert(name.clone(), Arc::new(route));
        }
        table
    }

    /// The service with this name.
    pub fn route(&self, service: &str) -> Option<&Route> {
        self.services.get(service).map(|route| &**route)
    }

    /// An instance with its service.
    pub fn instance(&self, name: &InstanceName) -> Option<(&Route, &Instance)> {
        let route = self.route(&name.service)?;
        Some((route, route.instances.get(name.task.as_str())?))
    }

    /// Returns true if the instance runs on this table's agent.
    pub fn is_local(&self, instance: &Instance) -> bool {
        instance.agent == *self.agent
    }

    /// Returns the service of a task on this agent. Any framework can give its task the id and the labels of
    /// an instance.
    pub fn service_of(&self, framework: &str, task: &InstanceName) -> Option<&Route> {
        let (route, instance) = self.instance(task)?;
        if route.service.framework == framework && self.is_local(instance) { Some(route) } else { None }
    }

    /// Returns true if the instances of the service `caller` may connect to those of the service `target`.
    fn reaches(&self, caller: &str, target: &str) -> bool {
        self.route(caller)
            .zip(self.route(target))
            .is_some_and(|(route, other)| route.may_reach(target, other))
    }

    /// Returns the services that a host name means in the containers of the service `caller`, if they may
    /// reach them. A link hides the services of the own stack, which hide those of its external networks.
    /// Several services may have one name.
    fn resolve(&self, caller: &str, host: &str) -> Vec<String> {
        let (Some(route), Some((stack, _))) = (self.route(caller), caller.split_once('/')) else {
            return Vec::new();
        };

        let mut found = Vec::new();
        if let Some((_, link)) =
            route.service.links.iter().find(|(alias, _)| alias.eq_ignore_ascii_case(host))
        {
            found.push(link.service.clone());
        } else {
            let prefix = Arc::<str>::from(format!("{stack}/"));
            for (name, other) in self.services.range::<_, Arc<str>>(prefix.clone()..) {
                if !name.starts_with(&*prefix) {
                    break;
                }
                if has_host_name(name, other, host) {
                    found.push(name.to_string());
                }
            }
        }

        if found.is_empty() && !route.service.networks.is_empty() {
            for (name, other) in &self.services {
                if route.shares_network(other) && has_host_name(name, other, host) {
                    found.push(name.to_string());
                }
            }
        }

        found.retain(|target| self.reaches(caller, target));
        found
    }

    /// Returns the meaning of a host name in the containers of the service `caller`, or `None` for an outside
    /// name.
    ///
    /// `tasks.NAME` has a destination for each slot with a ready instance. Its address thus stays valid
    /// through an update.
    pub fn lookup(&self, caller: &str, host: &str) -> Option<Lookup> {
        let services = self.resolve(caller, host);
        if services == [caller] && self.route(caller)?.service.is_single {
            return Some(Lookup::Caller);
        }
        if !services.is_empty() {
            return Some(Lookup::Destinations(vec![Destination { slot: 0, name: host.to_owned() }]));
        }

        let services = self.resolve(caller, host.strip_prefix("tasks.")?);
        if services.is_empty() {
            return None;
        }

        let mut destinations = Vec::new();
        for name in &services {
            let ready =
                self.route(name)?.instances.values().filter(|instance| instance.state() == State::Ready);
            let slots: BTreeSet<_> = ready.map(|instance| instance.slot).collect();
            destinations.extend(slots.into_iter().map(|slot| Destination { slot, name: name.clone() }));
        }
        Some(Lookup::Destinations(destinations))
    }

    /// Returns the services at a destination that the containers of the service `caller` may reach now.
    pub fn services_at(&self, caller: &str, destination: &Destination) -> Vec<String> {
        if destination.slot == 0 {
            return self.resolve(caller, &destination.name);
        }
        if self.reaches(caller, &destination.name) { vec![destination.name.clone()] } else { Vec::new() }
    }

    /// Returns the service of `caller` and the id of its agent, if the forwarder that has proved `key` may
    /// connect it to the service `target`. An agent thus gets only the connections that its own instances may
    /// have.
    ///
    /// Any instance of the service on that agent counts. While this agent is away, its table lacks the
    /// successors of instances.
    pub fn admits(
        &self,
        caller: &InstanceName,
        key: Option<&[u8]>,
        target: &str,
        requires_key: bool,
    ) -> Option<(&Route, &str)> {
        let route = self.route(&caller.service)?;
        if !self.reaches(&caller.service, target) {
            return None;
        }

        let mut instances =
            route.instances.get(caller.task.as_str()).into_iter().chain(route.instances.values());
        let has_key = |instance: &&Arc<Instance>| {
            if instance.key.is_empty() { !requires_key } else { key == Some(&instance.key) }
        };
        let agent = &instances.find(has_key)?.agent;
        if self.gone_agents.contains(agent) {
            return None;
        }
        Some((route, agent.as_str()))
    }
}

#[cfg(test)]
mod tests;
