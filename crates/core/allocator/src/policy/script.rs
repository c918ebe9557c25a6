//! Compiles and calls an operator's policy.
//!
//! The whole file runs once for each contender, and its last expression is the rank. Nothing outlasts a call.
//! `language.rs` defines what a script can use.

use std::{fmt, sync::Arc};

use mesarch_types::{AgentCapabilities, AgentView, FrameworkLabels, Resources, SCRIPT_BYTES_MAX};
use rhai::{AST, Dynamic, EvalAltResult, ParseError, ParseErrorType, Position, Scope};

use super::{
    Contender, ContenderKind, Rank,
    language::{self, AgentInput, ContenderInput, ENGINE, RankOutput, STRING_BYTES_MAX},
};
use crate::share::Usage;

/// The version of the inputs and the result that a script must declare.
const INTERFACE: i64 = 1;
/// Maximum length of a name or message in an error, in characters.
const TEXT_CHARS_MAX: usize = 200;

/// A compiled policy in the language Rhai.
pub struct Script {
    ast: AST,
    reads_agent: bool,
}

/// The reason why a script is refused, or why one call has failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ScriptError(String);

impl fmt::Debug for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Script").field("reads_agent", &self.reads_agent).finish_non_exhaustive()
    }
}

impl Script {
    /// Compiles a script, and calls it for some sample contenders.
    ///
    /// # Errors
    /// The source exceeds [`SCRIPT_BYTES_MAX`], does not compile, does not declare this version's interface,
    /// or fails for a sample.
    pub fn compile(source: &str) -> Result<Self, ScriptError> {
        if source.len() > SCRIPT_BYTES_MAX {
            let bytes = source.len();
            return Err(ScriptError(format!(
                "the script has {bytes} bytes; the limit is {SCRIPT_BYTES_MAX}"
            )));
        }

        // Ranking anew for each agent is expensive, so only a script that needs the agent gets it.
        let script = match parse(source, &["contender"]) {
            Ok(ast) => Self { ast, reads_agent: false },
            Err(_) => Self { ast: parse(source, &["contender", "agent"])?, reads_agent: true },
        };

        script.check_interface()?;
        script.call_for_samples()?;
        Ok(script)
    }

    /// Returns true if the rank may depend on the agent.
    pub fn reads_agent(&self) -> bool {
        self.reads_agent
    }

    /// Returns the rank of a contender, and the number of operations that the call has taken.
    pub(super) fn call(&self, contender: &Contender<'_>) -> (Result<Rank, ScriptError>, u64) {
        let mut scope = Scope::with_capacity(8);
        scope.push_constant("contender", ContenderInput::of(contender));
        if self.reads_agent {
            scope.push_constant("agent", AgentInput(contender.agent.cloned()));
        }

        let (value, operations) = language::metered(|| ENGINE.eval_ast_with_scope(&mut scope, &self.ast));
        let rank = match value {
            Ok(value) => rank_of(value, contender),
            Err(error) => Err(describe_failure(*error)),
        };
        (
            rank.map_err(|problem| ScriptError(format!("{problem}; in {}", describe_call(contender)))),
            operations,
        )
    }

    fn check_interface(&self) -> Result<(), ScriptError> {
        let mut constants = self.ast.iter_literal_variables(true, false);
        match constants.find(|(name, ..)| *name == "INTERFACE").map(|(.., version)| version.as_int()) {
            Some(Ok(INTERFACE)) => Ok(()),
            Some(_) => Err(ScriptError(format!("INTERFACE: this version supports only {INTERFACE}"))),
            None => Err(ScriptError(format!("the script lacks the line `const INTERFACE = {INTERFACE};`"))),
        }
    }

    /// Calls the script for idle and busy contenders of each kind, with and without an agent.
    fn call_for_samples(&self) -> Result<(), ScriptError> {
        let kinds = ["cpus".into(), "mem".into()];
        let labels = FrameworkLabels::default();
        let agent = Arc::new(sample_agent());
        let contenders = [
            (ContenderKind::Role, "sample", None),
            (ContenderKind::User, "sample", None),
            (ContenderKind::Framework, "sample", Some(&labels)),
        ];

        for (kind, name, labels) in contenders {
            for (held, allocations) in [([0, 0], 0), ([3_000, 1_000], 2)] {
                for agent in [None, Some(&agent)] {
                    let contender = Contender {
                        kind,
                        name: &name.into(),
                        labels,
                        weight_thousandths: 1000,
                        priority: 0,
                        usage: Usage {
                            names: &kinds,
                            held: &held,
                            totals: &[4_000; 2],
                            excluded: &[false; 2],
                        },
                        allocations,
                        agent,
                        random_bits: 0,
                    };
                    self.call(&contender).0?;
                }
            }
        }
        Ok(())
    }
}

fn parse(source: &str, inputs: &[&str]) -> Result<AST, ScriptError> {
    let mut scope = Scope::new();
    for name in inputs {
        scope.push_constant(*name, ());
    }

    ENGINE.compile_with_scope(&scope, source).map_err(|ParseError(error, position)| {
        let problem = match *error {
            ParseErrorType::VariableUndefined(name) => format!("there is no variable {name}"),
            other if is_left_out(source, position) => {
                format!("{other}; a policy has no loops, functions, arrays or maps")
            }
            other => other.to_string(),
        };
        ScriptError(at(position, &problem))
    })
}

/// Returns true if the text at a position begins a part of Rhai that users may expect.
fn is_left_out(source: &str, position: Position) -> bool {
    let line = position.line().and_then(|number| source.lines().nth(number - 1)).unwrap_or_default();
    let rest: String = line.chars().skip(position.position().unwrap_or(1) - 1).collect();
    ["for", "while", "loop", "do", "fn", "|", "[", "#{"].iter().any(|start| rest.starts_with(start))
}

fn sample_agent() -> AgentView {
    AgentView {
        id: "sample".into(),
        hostname: "sample".into(),
        attributes: Arc::default(),
        total: Resources::default(),
        capabilities: AgentCapabilities::all(),
        active: true,
        region: None,
        zone: None,
        unavailability: None,
        version: 0,
    }
}

/// Converts the result of a script.
fn rank_of(value: Dynamic, contender: &Contender<'_>) -> Result<Rank, String> {
    let Some(RankOutput { tier, share, tie_breaker }) = value.try_cast() else {
        return Err(
            "the last expression must be a rank, such as `rank(0, contender.dominant_share)`".to_owned()
        );
    };
    Ok(Rank { tier: tier.into(), share, tie_breaker: tie_breaker.unwrap_or(contender.allocations) })
}

fn describe_failure(mut error: EvalAltResult) -> String {
    let position = error.take_position();
    match error {
        EvalAltResult::ErrorDataTooLarge(..) => {
            at(position, &format!("a string exceeds the limit of {STRING_BYTES_MAX} bytes"))
        }
        other => at(position, &other.to_string()),
    }
}

fn at(position: Position, problem: &str) -> String {
    let problem = printable(problem);
    match position.line() {
        Some(line) => format!("line {line}, column {}: {problem}", position.position().unwrap_or(1)),
        None => problem,
    }
}

fn describe_call(contender: &Contender<'_>) -> String {
    let call =
        format!("the call for the {} \"{}\"", language::kind_name(contender.kind), printable(contender.name));
    match contender.agent {
        Some(agent) => format!("{call} and the agent \"{}\"", printable(&agent.hostname)),
        None => call,
    }
}

/// Shortens a text and replaces its control characters. It may come from a tenant, and goes to terminals.
fn printable(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}
