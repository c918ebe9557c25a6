use std::collections::BTreeSet;

use mesarch_types::role::ROLE_DEPTH_MAX;

use super::*;
use crate::Policy;

fn with_ranking<T>(use_it: impl FnOnce(&AgentRanking<'_>) -> T) -> T {
    let ranker = Ranker::new(Policy::Drf);
    let kinds = ResourceKinds::new(BTreeSet::new());
    use_it(&AgentRanking::new(RankContext { ranker: &ranker, kinds: &kinds }, None, 0))
}

/// Creates a tree of frameworks, given as `(role, framework)` and numbered in this order. All want offers.
fn tree(clients: &[(&str, &str)]) -> (Tree, Vec<NodeIx>) {
    let mut tree = Tree::new();
    let leaves = (clients.iter().zip(0..))
        .map(|((role, framework), number)| {
            let role = Role::from(*role);
            let framework = FrameworkId::from(*framework);
            let parent = tree.add_parents(&role, None, |_| WeightAndPriority::default());
            tree.add_client(parent, &framework, ClientIx(number), WeightAndPriority::default())
        })
        .collect::<Vec<_>>();
    for leaf in &leaves {
        tree.set_wanting(*leaf, true);
    }
    (tree, leaves)
}

/// Updates the ranks in a cluster with one resource kind and a total of 100.
fn refresh(tree: &mut Tree) {
    let mut kinds = ResourceKinds::new(BTreeSet::new());
    let cpus = kinds.number(&Arc::from("cpus"));
    kinds.add_total(&[(cpus, 100)]);
    tree.refresh(&RankContext { ranker: &Ranker::new(Policy::Drf), kinds: &kinds });
}

fn order(tree: &Tree) -> Vec<u32> {
    let mut seen = Vec::new();
    let mut see = |client: ClientIx| {
        seen.push(client.0);
        None::<()>
    };
    with_ranking(|ranking| tree.first(tree.root(), ranking, &mut see));
    seen
}

#[test]
fn siblings_are_sorted_and_listed_depth_first() {
    let (mut tree, leaves) = tree(&[("a", "f"), ("a/b", "g"), ("c", "h"), ("a", "e")]);
    refresh(&mut tree);
    assert_eq!(order(&tree), [3, 0, 1, 2], "all alike: by name");
    tree.add_held(leaves[1], &[(0, 10)]);
    refresh(&mut tree);
    assert_eq!(order(&tree), [2, 3, 0, 1], "what `a/b` holds counts for `a`, and behind it within `a`");
    tree.add_held(leaves[0], &[(0, 20)]);
    tree.add_held(leaves[2], &[(0, 40)]);
    refresh(&mut tree);
    assert_eq!(order(&tree), [1, 3, 0, 2], "the role's own frameworks stand together");
}

#[test]
fn a_release_does_not_undo_the_allocation_count() {
    let (mut tree, leaves) = tree(&[("*", "a"), ("*", "b")]);
    tree.add_held(leaves[0], &[(0, 5)]);
    tree.subtract_held(leaves[0], &[(0, 5)]);
    refresh(&mut tree);
    assert_eq!(order(&tree), [1, 0]);
    tree.add_held(leaves[1], &[(0, 5)]);
    tree.undo_held(leaves[1], &[(0, 5)]);
    refresh(&mut tree);
    assert_eq!(order(&tree), [1, 0], "undone as if it had not been");
}

#[test]
fn weights_apply_to_roles_and_not_to_their_frameworks() {
    let (mut tree, leaves) = tree(&[("a", "f"), ("a/b", "g"), ("c", "h")]);
    for (leaf, amount) in leaves.iter().zip([20, 10, 20]) {
        tree.add_held(*leaf, &[(0, amount)]);
    }
    tree.set_role_preference(
        &Role::from("a"),
        WeightAndPriority { weight_thousandths: 2000, ..WeightAndPriority::default() },
    );
    refresh(&mut tree);
    assert_eq!(order(&tree), [1, 0, 2], "a: 30 % by weight two is less than c: 20 %");
    tree.set_role_preference(&Role::from("a"), WeightAndPriority::default());
    refresh(&mut tree);
    assert_eq!(order(&tree), [2, 1, 0]);
}

#[test]
fn comparing_two_leaves_matches_the_listed_order() {
    let clients = [
        ("a", "f"),
        ("a/b", "g"),
        ("a/b/c", "g"),
        ("a/d", "f"),
        ("e", "x"),
        ("e", "y"),
        ("e/f", "x"),
        ("*", "z"),
    ];
    let (mut tree, leaves) = tree(&clients);
    for (leaf, amount) in leaves.iter().zip([3, 1, 4, 1, 5, 9, 2, 6]) {
        tree.add_held(*leaf, &[(0, amount)]);
    }
    refresh(&mut tree);
    let listed = order(&tree);
    let mut sorted: Vec<u32> = (0..clients.len() as u32).collect();
    with_ranking(|ranking| {
        sorted.sort_by(|left, right| tree.compare(leaves[*left as usize], leaves[*right as usize], ranking));
    });
    assert_eq!(sorted, listed);
}

#[test]
fn suppressed_clients_are_skipped_and_empty_roles_removed() {
    let (mut tree, leaves) = tree(&[("a/b", "f"), ("a/b", "g"), ("c", "h")]);
    refresh(&mut tree);
    tree.set_wanting(leaves[0], false);
    assert_eq!(order(&tree), [1, 2]);
    tree.set_wanting(leaves[1], false);
    assert_eq!(order(&tree), [2]);
    tree.remove_client(leaves[0]);
    assert!(tree.role_node("a/b").is_some());
    tree.remove_client(leaves[1]);
    assert!(tree.role_node("a/b").is_none() && tree.role_node("a").is_none());
    assert!(tree.role_node("c").is_some());
    refresh(&mut tree);
    assert_eq!(order(&tree), [2]);
}

#[test]
fn names_break_ties_regardless_of_insertion_order() {
    let mut tree = Tree::new();
    // Each new name sorts between the last two, so the free range between the labels halves every time.
    let names: Vec<String> =
        (0..100).map(|n| if n % 2 == 0 { "a".repeat(n + 1) } else { "b".repeat(100 - n) }).collect();
    let leaves: Vec<NodeIx> = (names.iter().zip(0..))
        .map(|(name, number)| {
            let framework = FrameworkId::from(name.as_str());
            let parent = tree.add_parents(&Role::any(), None, |_| WeightAndPriority::default());
            let leaf = tree.add_client(parent, &framework, ClientIx(number), WeightAndPriority::default());
            tree.set_wanting(leaf, true);
            leaf
        })
        .collect();
    refresh(&mut tree);
    let sorted = |kept: &dyn Fn(usize) -> bool| {
        let mut expect: Vec<usize> = (0..names.len()).filter(|place| kept(*place)).collect();
        expect.sort_by(|left, right| names[*left].cmp(&names[*right]));
        expect.into_iter().map(|place| place as u32).collect::<Vec<u32>>()
    };
    assert_eq!(order(&tree), sorted(&|_| true));
    for place in (0..names.len()).filter(|place| place % 3 == 0) {
        tree.set_wanting(leaves[place], false);
        tree.remove_client(leaves[place]);
    }
    assert_eq!(order(&tree), sorted(&|place| place % 3 != 0));
}

#[test]
fn a_deep_role_of_an_older_version_gets_a_bounded_number_of_nodes() {
    let deep = vec!["a"; 30_000].join("/");
    let (tree, leaves) = tree(&[(&deep, "f")]);
    let depth = tree.line(leaves[0]).count();
    assert!(depth <= ROLE_DEPTH_MAX + 2, "the role, its ancestors, the group and the framework: {depth}");
}
