//! Scenario steps in which frameworks and operators use resources.

use mesarch_types::{
    AgentId, AgentView, Conversion, FrameworkId, Millis, REFUSE_DEFAULT, REFUSE_MAX, RefuseFilter, Resources,
    Scalar, refuse_duration,
};

use super::{
    cluster::{Cluster, Holding, Offer, Refused, Scope, refused},
    step::{Decline, InverseAnswer, Operation},
};
use crate::RecoveryCause;

/// Converts the API's filter duration from seconds. Negative values and NaN give the default, and values that
/// are too large give the maximum.
fn refuse_ms(seconds: f64) -> Millis {
    match Scalar::from_f64(seconds) {
        Some(ms) => u64::try_from(ms.thousandths()).map_or(REFUSE_DEFAULT, Millis),
        None if seconds > 0.0 => REFUSE_MAX,
        None => REFUSE_DEFAULT,
    }
}

impl Cluster {
    pub(super) fn decline(&mut self, step: &Decline) -> Result<Scope, Refused> {
        self.known_framework(&step.framework)?;
        let declined = self.declined(step)?;

        for (holding, resources) in declined {
            self.take_off_offer(&holding, &resources);
            let (framework, role, agent) = &holding;
            let why = RecoveryCause::Declined { now: self.now };
            self.allocator.recover_resources(framework, role, agent, &resources, why);

            let refused_for = step.refuse_seconds.map(refuse_ms);
            if let Some(duration) = refused_for.and_then(|ms| refuse_duration(ms, self.interval)) {
                let until = self.now.saturating_add(duration);
                self.allocator.add_offer_filter(
                    framework,
                    role,
                    agent,
                    RefuseFilter { refused: resources, until },
                );
            }
        }
        Ok(Scope::Nothing)
    }

    /// Returns the declined resources for each affected offer.
    fn declined(&self, step: &Decline) -> Result<Vec<(Holding, Resources)>, Refused> {
        let is_matching = |(framework, role, agent): &Holding| {
            *framework == step.framework
                && *agent == step.agent
                && step.role.as_ref().is_none_or(|named| named == role)
        };
        let matching: Vec<_> = self.offered.iter().filter(|(holding, _)| is_matching(holding)).collect();
        if matching.is_empty() {
            return refused(format_args!(
                "framework {} has no offer of agent {}",
                step.framework, step.agent
            ));
        }

        // A step that names no resources declines the whole offers.
        let Some(named) = &step.resources else {
            return Ok(matching
                .into_iter()
                .map(|(holding, offered)| (holding.clone(), offered.clone()))
                .collect());
        };
        if named.is_empty() {
            return refused("the list of declined resources is empty");
        }

        match matching.into_iter().find(|(_, offered)| offered.contains(named)) {
            Some((holding, _)) => Ok(vec![(holding.clone(), named.clone())]),
            None => refused(format_args!("{named} was not offered")),
        }
    }

    fn take_off_offer(&mut self, holding: &Holding, resources: &Resources) {
        if let Some(offered) = self.offered.get_mut(holding) {
            *offered = offered.saturating_sub(resources);
            if offered.is_empty() {
                self.offered.remove(holding);
            }
        }
    }

    pub(super) fn launch(&mut self, step: &Offer) -> Result<Scope, Refused> {
        let holding = step.holding();
        let resources = &step.resources;
        if resources.is_empty()
            || !self.offered.get(&holding).is_some_and(|offered| offered.contains(resources))
        {
            return refused(format_args!("{resources} was not offered"));
        }

        self.take_off_offer(&holding, resources);
        *self.used.entry(holding).or_default() += resources;
        Ok(Scope::Nothing)
    }

    pub(super) fn free(&mut self, step: &Offer) -> Result<Scope, Refused> {
        let holding = step.holding();
        let resources = &step.resources;
        let Some(used) =
            self.used.get_mut(&holding).filter(|used| used.contains(resources) && !resources.is_empty())
        else {
            return refused(format_args!("{resources} is not in use"));
        };

        *used = used.saturating_sub(resources);
        if used.is_empty() {
            self.used.remove(&holding);
        }

        let (framework, role, agent) = &holding;
        self.allocator.recover_resources(framework, role, agent, resources, RecoveryCause::Freed);
        Ok(Scope::Nothing)
    }

    /// Creates or removes a reservation or volume, on resources offered to a framework or on free resources.
    pub(super) fn convert(
        &mut self,
        step: &Operation,
        conversion: fn(Resources) -> Conversion,
    ) -> Result<Scope, Refused> {
        let framework = step.framework.as_ref();
        let agent = &step.agent;
        let operation = &conversion(step.resources.clone());
        let Some(view) = self.agents.get(agent).cloned() else {
            return refused(format_args!("there is no agent {agent}"));
        };

        let total = view.total.apply(operation)?;
        self.check_sharers(framework, agent, operation)?;
        match framework {
            Some(framework) => self.convert_offered(framework, agent, operation)?,
            None => {
                // This only checks that the free resources suffice.
                self.unheld(&view).apply(operation)?;
            }
        }

        self.put_agent(AgentView { total, version: view.version + 1, ..view });
        Ok(Scope::Nothing)
    }

    fn unheld(&self, agent: &AgentView) -> Resources {
        let holdings = self.offered.iter().chain(&self.used);
        let on_agent = holdings.filter(|((_, _, host), _)| *host == agent.id);
        on_agent.fold(agent.total.clone(), |rest, (_, held)| rest.saturating_sub(held))
    }

    /// Returns an error if other frameworks still hold a shared volume that is to be destroyed.
    fn check_sharers(
        &self,
        framework: Option<&FrameworkId>,
        agent: &AgentId,
        operation: &Conversion,
    ) -> Result<(), Refused> {
        let Conversion::Destroy(volumes) = operation else {
            return Ok(());
        };

        let shared = volumes.shared();
        let others =
            self.offered.iter().filter(|((holder, ..), _)| Some(holder) != framework).chain(&self.used);
        for ((holder, ..), held) in others.filter(|((_, _, host), _)| host == agent) {
            if held.shared().iter().any(|volume| shared.iter().any(|destroyed| destroyed == volume)) {
                return refused(format_args!("framework {holder} also uses the volume"));
            }
        }
        Ok(())
    }

    fn convert_offered(
        &mut self,
        framework: &FrameworkId,
        agent: &AgentId,
        operation: &Conversion,
    ) -> Result<(), Refused> {
        self.known_framework(framework)?;
        let (from, to) = operation.sides()?;
        let mut own =
            self.offered.iter_mut().filter(|((holder, _, host), _)| holder == framework && host == agent);
        let Some(((_, role, _), offered)) = own.find(|(_, offered)| offered.contains(&from)) else {
            return refused(format_args!("{from} was not offered"));
        };

        if let Conversion::Reserve(reserved) = operation
            && reserved.iter().any(|resource| resource.reserved_role() != Some(role))
        {
            return refused(format_args!(
                "resources offered in role {role} can only be reserved for that role"
            ));
        }

        *offered = offered.apply(operation)?;
        let role = role.clone();
        self.allocator.convert(framework, &role, agent, &from, &to);
        Ok(())
    }

    pub(super) fn answer_inverse(&mut self, step: &InverseAnswer) -> Result<Scope, Refused> {
        let InverseAnswer { framework, agent, refuse_seconds, .. } = step;
        if !self.allocator.has_inverse_offer(framework, agent) {
            return refused(format_args!("framework {framework} has no inverse offer of agent {agent}"));
        }

        let duration = refuse_seconds.map(refuse_ms).and_then(|ms| refuse_duration(ms, self.interval));
        let until = duration.map(|duration| self.now.saturating_add(duration));
        self.allocator.answer_inverse_offer(framework, agent, until);
        Ok(Scope::Nothing)
    }
}
