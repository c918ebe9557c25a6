//! The part of Rhai that a policy can use: its inputs, arithmetic, short strings, and conditions.
//!
//! A pure crate has no clock, so work is counted in operations. That is a bound only if every operation is
//! cheap, and Rhai's own limits do not ensure it: containers can grow past them, and a single operation can
//! copy or hash a whole container. So this language has no containers, loops or functions. A call evaluates
//! each expression of the file at most once, and a tenant's input cannot make one expensive.
//!
//! The features of the crate `rhai` remove arrays, functions and modules. [`engine`] removes the rest.
#![allow(clippy::float_arithmetic, reason = "the inputs of a script are never stored or sent")]

use std::{
    cell::Cell,
    collections::BTreeSet,
    fmt::Display,
    str::FromStr,
    sync::{Arc, LazyLock},
};

use mesarch_types::{AgentView, FrameworkLabels, Scalar};
use rhai::{
    Dynamic, Engine, EvalAltResult, ImmutableString,
    packages::{ArithmeticPackage, LogicPackage, Package},
};
use smallvec::SmallVec;

use super::{Contender, ContenderKind};
use crate::{Share, share::WEIGHT_ONE};

/// The work for the inputs and the result of a call, in operations.
const OPERATIONS_OF_CALL: u64 = 10;
/// Maximum size of a string, in bytes. A longer input is cut.
pub(super) const STRING_BYTES_MAX: usize = 256;
/// Maximum nesting of expressions, which bounds the stack.
const EXPRESSION_DEPTH_MAX: usize = 64;
/// The words and symbols of loops, maps, pointers to functions, and output. `try` would create a map.
const LEFT_OUT: [&str; 12] =
    ["for", "while", "loop", "do", "#{", "try", "eval", "Fn", "call", "curry", "print", "debug"];

/// The interpreter. It has no state, so all scripts share it.
pub(super) static ENGINE: LazyLock<Engine> = LazyLock::new(engine);

thread_local! {
    /// The operations of the call that runs on this thread. Rhai reports them only to a shared callback.
    static OPERATIONS: Cell<u64> = const { Cell::new(0) };
}

type Outcome<T> = Result<T, Box<EvalAltResult>>;

/// The variable `contender`.
#[derive(Clone)]
pub(super) struct ContenderInput {
    kind: ContenderKind,
    name: Arc<str>,
    labels: Option<FrameworkLabels>,
    weight: f64,
    priority: i64,
    used: SmallVec<(Arc<str>, Scalar), 4>,
    dominant_share: f64,
    allocations: i64,
}

/// The variable `agent`. Without an agent, all its properties are empty.
#[derive(Clone)]
pub(super) struct AgentInput(pub(super) Option<Arc<AgentView>>);

/// The result of the function `rank`.
#[derive(Clone, Copy)]
pub(super) struct RankOutput {
    pub(super) tier: i32,
    pub(super) share: Share,
    pub(super) tie_breaker: Option<u64>,
}

impl ContenderInput {
    pub(super) fn of(contender: &Contender<'_>) -> Self {
        Self {
            kind: contender.kind,
            name: contender.name.clone(),
            labels: contender.labels.cloned(),
            weight: contender.weight_thousandths.max(1) as f64 / WEIGHT_ONE as f64,
            priority: contender.priority.into(),
            used: contender.usage.amounts().collect(),
            dominant_share: contender.usage.dominant_share().as_f64(),
            allocations: contender.allocations.cast_signed(),
        }
    }

    fn values_of_label(&self, key: &str) -> Option<&BTreeSet<String>> {
        self.labels.as_ref()?.get(key)
    }

    fn label(&mut self, key: &str) -> ImmutableString {
        input_text(self.values_of_label(key).and_then(BTreeSet::first).map(String::as_str))
    }

    /// An empty value never matches, because it stands for an absent zone or attribute.
    fn has_label(&mut self, key: &str, value: &str) -> bool {
        !value.is_empty() && self.values_of_label(key).is_some_and(|values| values.contains(value))
    }

    fn used(&mut self, resource: &str) -> f64 {
        self.used.iter().find(|(name, _)| **name == *resource).map_or(0.0, |(_, amount)| amount.to_f64())
    }
}

impl AgentInput {
    fn hostname(&mut self) -> ImmutableString {
        input_text(self.0.as_ref().map(|agent| &*agent.hostname))
    }

    fn zone(&mut self) -> ImmutableString {
        input_text(self.0.as_ref().and_then(|agent| agent.zone.as_deref()))
    }

    fn attribute(&mut self, name: &str) -> ImmutableString {
        let attributes = self.0.as_ref().map_or(&[][..], |agent| &agent.attributes);
        let found = attributes.iter().find(|attribute| *attribute.name == *name);
        let text = found.map(|attribute| attribute.value.to_string());

        charge((attributes.len() / 8 + text.as_ref().map_or(0, String::len) / 32) as u64);
        input_text(text.as_deref())
    }
}

impl RankOutput {
    fn new(tier: Dynamic, share: Dynamic) -> Outcome<Self> {
        let tier = tier.as_int().ok().and_then(|tier| i32::try_from(tier).ok());
        let share = share.as_float().or_else(|_| share.as_int().map(|integer| integer as f64));
        Ok(Self {
            tier: tier.ok_or("the tier must be an integer of 32 bits")?,
            share: share.ok().and_then(Share::new).ok_or("the share must be a finite number")?,
            tie_breaker: None,
        })
    }

    fn with_tie_breaker(tier: Dynamic, share: Dynamic, tie_breaker: Dynamic) -> Outcome<Self> {
        let number = tie_breaker.as_int().ok().and_then(|number| u64::try_from(number).ok());
        let number = number.ok_or("the tie breaker must be an integer from 0")?;
        Ok(Self { tie_breaker: Some(number), ..Self::new(tier, share)? })
    }
}

/// Runs a call of a script. Returns its result and the number of its operations.
pub(super) fn metered(call: impl FnOnce() -> Outcome<Dynamic>) -> (Outcome<Dynamic>, u64) {
    OPERATIONS.set(OPERATIONS_OF_CALL);
    let result = call();
    (result, OPERATIONS.get())
}

pub(super) fn kind_name(kind: ContenderKind) -> &'static str {
    match kind {
        ContenderKind::Role => "role",
        ContenderKind::User => "user",
        ContenderKind::Framework => "framework",
    }
}

fn engine() -> Engine {
    let mut engine = Engine::new_raw();
    engine
        .set_strict_variables(true)
        .set_max_expr_depths(EXPRESSION_DEPTH_MAX)
        .set_max_string_size(STRING_BYTES_MAX)
        // A shared table of strings would need a lock.
        .set_max_strings_interned(0);
    engine.on_progress(|_| {
        charge(1);
        None
    });
    for word in LEFT_OUT {
        engine.disable_symbol(word);
    }

    // The rest of Rhai's standard library is left out. It has `sleep`, for example.
    ArithmeticPackage::new().register_into_engine(&mut engine);
    LogicPackage::new().register_into_engine(&mut engine);
    register_numbers(&mut engine);
    engine
        .register_fn("contains", |text: &str, part: &str| text.contains(part))
        .register_fn("starts_with", |text: &str, start: &str| text.starts_with(start))
        .register_fn("ends_with", |text: &str, end: &str| text.ends_with(end));

    register_interface(&mut engine);
    engine
}

/// Rhai's package of mathematics has `hypot`, with which the program would need glibc 2.35.
fn register_numbers(engine: &mut Engine) {
    engine
        .register_fn("to_int", |number: i64| number)
        .register_fn("to_int", |number: f64| number as i64)
        .register_fn("to_float", |number: i64| number as f64)
        .register_fn("to_float", |number: f64| number)
        .register_fn("floor", f64::floor)
        .register_fn("ceiling", f64::ceil)
        .register_fn("round", f64::round)
        .register_fn("sqrt", f64::sqrt)
        .register_fn("exp", f64::exp)
        .register_fn("ln", f64::ln)
        .register_fn("parse_int", parse::<i64>)
        .register_fn("parse_float", parse::<f64>);
}

fn parse<Number: FromStr<Err: Display>>(text: ImmutableString) -> Outcome<Number> {
    text.trim().parse().map_err(|error| format!("cannot parse the number {text:?}: {error}").into())
}

fn register_interface(engine: &mut Engine) {
    engine
        .register_type_with_name::<ContenderInput>("contender")
        .register_get("kind", |contender: &mut ContenderInput| kind_name(contender.kind))
        .register_get("name", |contender: &mut ContenderInput| input_text(Some(&contender.name)))
        .register_get("weight", |contender: &mut ContenderInput| contender.weight)
        .register_get("priority", |contender: &mut ContenderInput| contender.priority)
        .register_get("dominant_share", |contender: &mut ContenderInput| contender.dominant_share)
        .register_get("allocations", |contender: &mut ContenderInput| contender.allocations)
        .register_fn("label", ContenderInput::label)
        .register_fn("has_label", ContenderInput::has_label)
        .register_fn("used", ContenderInput::used);
    engine
        .register_type_with_name::<AgentInput>("agent")
        .register_get("hostname", AgentInput::hostname)
        .register_get("zone", AgentInput::zone)
        .register_fn("attribute", AgentInput::attribute);
    engine
        .register_type_with_name::<RankOutput>("rank")
        .register_fn("rank", RankOutput::new)
        .register_fn("rank", RankOutput::with_tie_breaker);
}

fn charge(operations: u64) {
    OPERATIONS.set(OPERATIONS.get() + operations);
}

/// Copies the start of a text for the script. An absent text is empty, so that it needs no special case.
fn input_text(text: Option<&str>) -> ImmutableString {
    let text = text.unwrap_or_default();
    text[..text.floor_char_boundary(STRING_BYTES_MAX)].into()
}
