//! The tree of roles and their frameworks. Each level is sorted in the order in which offers are made.
//!
//! A role competes with its sibling roles by the resources that its whole subtree holds. The frameworks of a
//! role form one additional child of that role, named `role/.`. Within this child, the frameworks compete
//! with each other. The stored jobs of one user form a further child there, and compete as one.
//!
//! The sorted lists contain only nodes with clients that want offers. [`Tree::refresh`] updates them lazily.
//! For policies that rank per agent, the order is computed during each walk.

use std::{
    cell::RefCell,
    cmp::{Ordering, Reverse},
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    sync::Arc,
};

use mesarch_types::{
    AgentView, Demand, DemandKind, FrameworkId, FrameworkLabels, FrameworkView, Millis, Role,
};

use crate::{
    hash::{mix, salt},
    index::{ClientIx, Index, NodeIx, Slab},
    policy::{Contender, ContenderKind, Rank, Ranker, Ranking},
    resource_kinds::{Amount, ResourceKinds},
    share::WEIGHT_ONE,
    sorted_set::SortedSet,
};

/// Kind of a tree node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    /// A role with its subtree, or the root.
    Role,
    /// The group of a role's own frameworks.
    Own,
    /// The group of a user's jobs in one role.
    User,
    /// A client: one framework in one role.
    Client(ClientIx),
}

/// Weight and priority that operators set for a role or framework.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WeightAndPriority {
    pub(crate) weight_thousandths: u64,
    pub(crate) priority: i32,
}

impl Default for WeightAndPriority {
    fn default() -> Self {
        Self { weight_thousandths: WEIGHT_ONE, priority: 0 }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    kind: Kind,
    /// Path of the role, `path/.`, or id of the framework. Breaks ties between equal ranks.
    name: Arc<str>,
    /// The name for policies, which differs for users and frameworks.
    display_name: Arc<str>,
    /// The labels of a framework.
    framework_labels: Option<FrameworkLabels>,
    salt: u64,
    /// `None` for the root.
    parent: Option<NodeIx>,
    depth: u32,
    /// For a role: the group of its own frameworks.
    own: Option<NodeIx>,
    /// All children, sorted by name.
    by_name: Vec<NodeIx>,
    /// Number that increases with the name among siblings. It breaks ties without comparing names.
    label: u64,
    /// Number of clients in the subtree that want offers.
    wanting: u32,
    /// The children with `wanting > 0`, sorted by rank.
    order: SortedSet<SortKey>,
    preference: WeightAndPriority,
    /// Amounts held by the subtree, by resource kind.
    pub(crate) held: Vec<i64>,
    allocations: u64,
    /// True for a stack that waits for room for a service.
    is_service: bool,
    /// For a stack that waits for room for a job: the time of the job's submission.
    submitted: Option<Millis>,
    /// The rank with which the node is listed in its parent's `order`.
    rank: Rank,
    stale: bool,
}

/// Sort key of a child in its parent's `order`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SortKey {
    rank: Rank,
    label: u64,
    node: NodeIx,
}

/// The inputs for ranks: the policy and the cluster's totals.
pub(crate) struct RankContext<'a> {
    pub(crate) ranker: &'a Ranker,
    pub(crate) kinds: &'a ResourceKinds,
}

/// Context for ranks that are valid for one agent in one plan.
pub(crate) struct AgentRanking<'a> {
    context: RankContext<'a>,
    agent: Option<&'a Arc<AgentView>>,
    random_bits: u64,
    /// The results of a script so far. A second call would cost as much, and might find the budget used up.
    known: RefCell<BTreeMap<NodeIx, Rank>>,
}

#[derive(Clone, Debug)]
pub(crate) struct Tree {
    nodes: Slab<NodeIx, Node>,
    by_role: Index<Role, NodeIx>,
    root: NodeIx,
    stale: Vec<NodeIx>,
    /// True if all ranks are outdated, because the cluster's total or the policy has changed.
    all_stale: bool,
}

impl Node {
    fn new(
        kind: Kind,
        name: Arc<str>,
        parent: Option<NodeIx>,
        depth: u32,
        preference: WeightAndPriority,
    ) -> Self {
        Self {
            kind,
            salt: salt(&name),
            display_name: name.strip_prefix('/').map_or_else(|| name.clone(), Arc::from),
            framework_labels: None,
            name,
            parent,
            depth,
            own: None,
            by_name: Vec::new(),
            label: 0,
            wanting: 0,
            order: SortedSet::default(),
            preference,
            held: Vec::new(),
            allocations: 0,
            is_service: false,
            submitted: None,
            rank: Rank::default(),
            stale: false,
        }
    }

    fn sort_key(&self, node: NodeIx) -> SortKey {
        SortKey { rank: self.rank, label: self.label, node }
    }
}

impl Tree {
    pub(crate) fn new() -> Self {
        let mut nodes = Slab::default();
        let root = nodes.insert(Node::new(Kind::Role, Arc::from(""), None, 0, WeightAndPriority::default()));
        Self { nodes, by_role: Index::default(), root, stale: Vec::new(), all_stale: false }
    }

    pub(crate) fn root(&self) -> NodeIx {
        self.root
    }

    pub(crate) fn node(&self, node: NodeIx) -> &Node {
        &self.nodes[node]
    }

    pub(crate) fn role_node(&self, role: &str) -> Option<NodeIx> {
        self.by_role.get(role)
    }

    /// The number of clients in the subtree that want offers.
    pub(crate) fn wanting(&self, node: NodeIx) -> u32 {
        self.nodes[node].wanting
    }

    /// Returns the parent for a new client, and creates missing nodes. `preference_of` returns the settings
    /// of a role.
    pub(crate) fn add_parents(
        &mut self,
        role: &Role,
        user: Option<&str>,
        preference_of: impl Fn(&str) -> WeightAndPriority,
    ) -> NodeIx {
        let mut node = self.root;
        for path in role.ancestors().chain([role.as_str()]) {
            node = self.by_role.get(path).unwrap_or_else(|| {
                let child = self.add_child(node, Kind::Role, path.into(), preference_of(path));
                self.by_role.insert(Role::from(path), child);
                child
            });
        }

        let own = self.nodes[node].own.unwrap_or_else(|| {
            let child =
                self.add_child(node, Kind::Own, format!("{role}/.").into(), WeightAndPriority::default());
            self.nodes[node].own = Some(child);
            child
        });

        // No id of a framework has a slash.
        let Some(name) = user.map(|user| format!("/{user}")) else { return own };
        match self.nodes[own].by_name.get(self.position(own, &name)) {
            Some(group) if *self.nodes[*group].name == *name => *group,
            _ => self.add_child(own, Kind::User, name.into(), WeightAndPriority::default()),
        }
    }

    pub(crate) fn add_client(
        &mut self,
        parent: NodeIx,
        framework: &FrameworkId,
        client: ClientIx,
        preference: WeightAndPriority,
    ) -> NodeIx {
        self.add_child(parent, Kind::Client(client), framework.as_str().into(), preference)
    }

    fn add_child(
        &mut self,
        parent: NodeIx,
        kind: Kind,
        name: Arc<str>,
        preference: WeightAndPriority,
    ) -> NodeIx {
        let depth = self.nodes[parent].depth + 1;
        let position = self.position(parent, &name);
        let node = self.nodes.insert(Node::new(kind, name, Some(parent), depth, preference));
        self.nodes[parent].by_name.insert(position, node);
        self.label(parent, position);
        self.mark_stale(node);

        // An only child has no valid rank.
        if let [first, second] = self.nodes[parent].by_name[..] {
            self.mark_stale(first);
            self.mark_stale(second);
        }
        node
    }

    /// Sets the name and the labels of a client's framework.
    pub(crate) fn describe_client(&mut self, leaf: NodeIx, framework: &FrameworkView) {
        self.nodes[leaf].display_name = framework.name.clone();
        self.nodes[leaf].framework_labels = Some(framework.labels.clone());
        self.mark_stale(leaf);
    }

    /// The index of a name among the children, or the index at which it would be inserted.
    fn position(&self, parent: NodeIx, name: &str) -> usize {
        self.nodes[parent].by_name.partition_point(|child| *self.nodes[*child].name < *name)
    }

    /// Assigns a label between the labels of the neighbours. If there is no free number, all siblings get new
    /// labels.
    fn label(&mut self, parent: NodeIx, position: usize) {
        const STEP: u64 = 1 << 32;
        let children = &self.nodes[parent].by_name;
        let label = |at: usize| children.get(at).map(|node| self.nodes[*node].label);
        let before = position.checked_sub(1).and_then(label);
        let between = match (before, label(position + 1)) {
            (None, None) => Some(1 << 63),
            (Some(before), None) => before.checked_add(STEP),
            (None, Some(after)) => after.checked_sub(STEP),
            (Some(before), Some(after)) => {
                let middle = before + (after - before) / 2;
                if middle > before { Some(middle) } else { None }
            }
        };

        match between {
            Some(label) => {
                let node = children[position];
                self.nodes[node].label = label;
            }
            None => self.spread_labels(parent),
        }
    }

    fn spread_labels(&mut self, parent: NodeIx) {
        let children = self.nodes[parent].by_name.clone();
        let middle = children.len() as u64 / 2;
        for (node, position) in children.iter().zip(0u64..) {
            // The labels are spread around the middle of the range, with less than 2^31 children on either
            // side.
            self.nodes[*node].label = (1u64 << 63).wrapping_add(position.wrapping_sub(middle) << 32);
        }

        // The sort keys contain the labels, so the order must be built again.
        let listed = children.into_iter().filter(|node| self.nodes[*node].wanting > 0);
        let order = listed.map(|node| self.nodes[node].sort_key(node)).collect();
        self.nodes[parent].order = order;
    }

    /// Removes a client that holds nothing and wants no offers, and the parent nodes that become empty.
    pub(crate) fn remove_client(&mut self, leaf: NodeIx) {
        let mut node = leaf;
        while self.nodes[node].by_name.is_empty() {
            let Some(parent) = self.nodes[node].parent else {
                return;
            };
            let position = self.position(parent, &self.nodes[node].name);
            self.nodes[parent].by_name.remove(position);

            let Some(removed) = self.nodes.remove(node) else {
                return;
            };
            match removed.kind {
                Kind::Role => self.by_role.remove(&*removed.name),
                Kind::Own => self.nodes[parent].own = None,
                Kind::User | Kind::Client(_) => {}
            }
            node = parent;
        }
    }

    /// Sets whether a client wants offers. The value must differ from the current one.
    pub(crate) fn set_wanting(&mut self, leaf: NodeIx, wanting: bool) {
        self.mark_stale(leaf);
        let mut node = leaf;
        loop {
            let before = self.nodes[node].wanting;
            self.nodes[node].wanting = if wanting { before + 1 } else { before - 1 };
            let Some(parent) = self.nodes[node].parent else {
                return;
            };

            // A parent lists a child only while a client in the child's subtree wants offers.
            let sort_key = self.nodes[node].sort_key(node);
            if wanting && before == 0 {
                self.nodes[parent].order.insert(sort_key);
            } else if !wanting && before == 1 {
                self.nodes[parent].order.remove(&sort_key);
            }
            node = parent;
        }
    }

    /// Applies operator settings to a role. Has no effect if the role has no frameworks.
    pub(crate) fn set_role_preference(&mut self, role: &Role, preference: WeightAndPriority) {
        if let Some(node) = self.by_role.get(role) {
            self.set_preference(node, preference);
        }
    }

    pub(crate) fn set_preference(&mut self, node: NodeIx, preference: WeightAndPriority) {
        self.nodes[node].preference = preference;
        self.mark_stale(node);
    }

    /// Orders a stack within its role by the work for which it waits.
    pub(crate) fn set_demand(&mut self, leaf: NodeIx, demand: Option<&Demand>) {
        self.nodes[leaf].is_service = demand.is_some_and(|demand| demand.kind != DemandKind::Job);
        self.nodes[leaf].submitted = demand.and_then(|demand| demand.submitted);
        self.mark_stale(leaf);
    }

    /// The nodes from a leaf up to its top-level role.
    pub(crate) fn line(&self, leaf: NodeIx) -> impl Iterator<Item = NodeIx> {
        let up = |node: &NodeIx| self.nodes[*node].parent.filter(|parent| *parent != self.root);
        std::iter::successors(Some(leaf), up)
    }

    /// Returns true if `leaf` is `node` or one of its descendants.
    pub(crate) fn is_within(&self, leaf: NodeIx, node: NodeIx) -> bool {
        self.line(leaf).any(|step| step == node)
    }

    /// Adds newly allocated amounts to a client and all its ancestors.
    pub(crate) fn add_held(&mut self, leaf: NodeIx, amounts: &[Amount]) {
        self.change_path(leaf, |node| {
            node.allocations += 1;
            for amount in amounts {
                node.add(amount);
            }
        });
    }

    /// Adds amounts that replace others. This does not count as an allocation.
    pub(crate) fn replace_held(&mut self, leaf: NodeIx, amounts: &[Amount]) {
        self.change_path(leaf, |node| {
            for amount in amounts {
                node.add(amount);
            }
        });
    }

    /// Subtracts returned amounts from a client and all its ancestors.
    pub(crate) fn subtract_held(&mut self, leaf: NodeIx, amounts: &[Amount]) {
        self.change_path(leaf, |node| {
            for amount in amounts {
                node.subtract(amount);
            }
        });
    }

    /// Reverts [`Tree::add_held`], including the number of allocations.
    pub(crate) fn undo_held(&mut self, leaf: NodeIx, amounts: &[Amount]) {
        self.change_path(leaf, |node| {
            node.allocations -= 1;
            for amount in amounts {
                node.subtract(amount);
            }
        });
    }

    /// Adds an amount to one node only.
    pub(crate) fn add_at(&mut self, node: NodeIx, amount: &Amount) {
        self.nodes[node].add(amount);
        self.mark_stale(node);
    }

    /// Changes a leaf and its ancestors below the root, and marks their ranks as outdated.
    fn change_path(&mut self, leaf: NodeIx, mut change: impl FnMut(&mut Node)) {
        let mut node = leaf;
        loop {
            let entry = &mut self.nodes[node];
            let Some(parent) = entry.parent else { return };
            change(entry);
            if !entry.stale {
                entry.stale = true;
                self.stale.push(node);
            }
            node = parent;
        }
    }

    fn mark_stale(&mut self, node: NodeIx) {
        let entry = &mut self.nodes[node];
        if !entry.stale {
            entry.stale = true;
            self.stale.push(node);
        }
    }

    /// Marks all ranks as outdated.
    pub(crate) fn mark_all_stale(&mut self) {
        self.all_stale = true;
    }

    /// Updates all outdated ranks and sorted lists.
    pub(crate) fn refresh(&mut self, context: &RankContext<'_>) {
        let mut stale = std::mem::take(&mut self.stale);
        if std::mem::take(&mut self.all_stale) {
            stale.clear();
            stale.extend(self.nodes.iter().map(|(node, _)| node));
        }

        // While a node is in the list, it can be removed and its number can be reused.
        let mut users = BTreeSet::new();
        for node in stale.drain(..) {
            self.rerank(node, context);
            let parent = self.nodes.get(node).and_then(|entry| entry.parent);
            users.extend(parent.filter(|parent| self.nodes[*parent].kind == Kind::User));
        }
        for user in users {
            self.follow_first_job(user);
            self.rerank(user, context);
        }

        // Keep the list's memory for the next changes.
        self.stale = stale;
    }

    /// Gives a user the priority and the age of the job that is first among that user's jobs.
    fn follow_first_job(&mut self, user: NodeIx) {
        let Some(first) = self.nodes[user].order.iter().next().map(|key| &self.nodes[key.node]) else {
            return;
        };
        let priority = first.preference.priority;
        let submitted = first.submitted;
        self.nodes[user].preference.priority = priority;
        self.nodes[user].submitted = submitted;
    }

    fn rerank(&mut self, node: NodeIx, context: &RankContext<'_>) {
        let Some(entry) = self.nodes.get_mut(node) else { return };
        let Some(parent) = entry.parent else { return };
        entry.stale = false;

        if context.ranker.ranking() == Ranking::Drawn || self.nodes[parent].by_name.len() == 1 {
            return;
        }

        let entry = &mut self.nodes[node];
        let rank = entry.rank_for(context, None, 0);
        let old = entry.sort_key(node);
        let must_move = entry.wanting > 0 && rank != entry.rank;
        entry.rank = rank;
        if must_move {
            let order = &mut self.nodes[parent].order;
            order.remove(&old);
            order.insert(SortKey { rank, ..old });
        }
    }

    /// Returns the first result of `serve` for the clients below `node`, in order.
    pub(crate) fn first<T>(
        &self,
        node: NodeIx,
        ranking: &AgentRanking<'_>,
        serve: &mut impl FnMut(ClientIx) -> Option<T>,
    ) -> Option<T> {
        let entry = &self.nodes[node];
        if let Kind::Client(client) = entry.kind {
            return serve(client);
        }
        if entry.by_name.len() == 1 || ranking.context.ranker.ranking() == Ranking::Cached {
            return entry.order.iter().find_map(|key| self.first(key.node, ranking, serve));
        }

        // The ranks depend on the agent. A heap sorts only as many children as the search visits.
        let keys = entry.order.iter().map(|key| Reverse(self.sort_key_in(key.node, ranking)));
        let mut heap: BinaryHeap<Reverse<SortKey>> = keys.collect();
        while let Some(Reverse(key)) = heap.pop() {
            let found = self.first(key.node, ranking, serve);
            if found.is_some() {
                return found;
            }
        }
        None
    }

    /// The sort key of a node among its siblings.
    pub(crate) fn sort_key_in(&self, node: NodeIx, ranking: &AgentRanking<'_>) -> SortKey {
        let entry = &self.nodes[node];
        SortKey { rank: ranking.rank(node, entry), ..entry.sort_key(node) }
    }

    /// Compares two nodes, neither of which is an ancestor of the other.
    pub(crate) fn compare(&self, left: NodeIx, right: NodeIx, ranking: &AgentRanking<'_>) -> Ordering {
        let mut left = left;
        let mut right = right;

        // Only siblings have comparable ranks. Move the deeper node up, or both, until they are siblings.
        loop {
            let a = &self.nodes[left];
            let b = &self.nodes[right];
            let deeper = a.depth.cmp(&b.depth);
            if deeper.is_eq() && a.parent == b.parent {
                return ranking
                    .rank(left, a)
                    .cmp(&ranking.rank(right, b))
                    .then_with(|| a.label.cmp(&b.label));
            }

            if deeper.is_ge() {
                left = a.parent.unwrap_or(left);
            }
            if deeper.is_le() {
                right = b.parent.unwrap_or(right);
            }
        }
    }
}

impl<'a> AgentRanking<'a> {
    /// Creates the context for one agent, or for no particular one.
    pub(crate) fn new(context: RankContext<'a>, agent: Option<&'a Arc<AgentView>>, random_bits: u64) -> Self {
        Self { context, agent, random_bits, known: RefCell::default() }
    }

    fn rank(&self, node: NodeIx, entry: &Node) -> Rank {
        match self.context.ranker.ranking() {
            Ranking::Drawn => entry.rank_for(&self.context, self.agent, mix(self.random_bits ^ entry.salt)),
            Ranking::PerAgent if self.agent.is_some() => {
                let mut known = self.known.borrow_mut();
                *known.entry(node).or_insert_with(|| entry.rank_for(&self.context, self.agent, 0))
            }
            Ranking::Cached | Ranking::PerAgent => entry.rank,
        }
    }
}

impl Node {
    fn add(&mut self, (kind, amount): &Amount) {
        if *kind >= self.held.len() {
            self.held.resize(kind + 1, 0);
        }
        self.held[*kind] = self.held[*kind].wrapping_add(*amount);
    }

    fn subtract(&mut self, (kind, amount): &Amount) {
        self.add(&(*kind, amount.wrapping_neg()));
    }

    fn rank_for(&self, context: &RankContext<'_>, agent: Option<&Arc<AgentView>>, random_bits: u64) -> Rank {
        let kind = match self.kind {
            Kind::Role | Kind::Own => ContenderKind::Role,
            Kind::User => ContenderKind::User,
            Kind::Client(_) => ContenderKind::Framework,
        };
        let rank = context.ranker.rank(&Contender {
            kind,
            name: &self.display_name,
            labels: self.framework_labels.as_ref(),
            weight_thousandths: self.preference.weight_thousandths,
            priority: self.preference.priority,
            usage: context.kinds.usage(&self.held),
            allocations: self.allocations,
            agent,
            random_bits,
        });

        // Each tier of the policy is split in two, with services first. Among jobs with equal shares, the
        // oldest comes first.
        Rank {
            tier: rank.tier.saturating_mul(2).saturating_sub(i64::from(self.is_service)),
            share: rank.share,
            tie_breaker: self.submitted.map_or(rank.tie_breaker, |submitted| submitted.0),
        }
    }
}

#[cfg(test)]
mod tests;
