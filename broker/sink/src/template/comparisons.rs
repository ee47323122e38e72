//! Makes a comparison of a text with a number an error. In Jinja, `"9" > 80` is true, and `"80" == 80` is false.
//!
//! The library has no hook for its operators. So each comparison becomes the call of a function: `a < b` becomes `_compare(a, "<", b)`.

use std::cmp::Ordering;
use std::ops::Range;

use flotte_text::visible::cut;
use minijinja::machinery::{Token, tokenize};
use minijinja::value::{Rest, ValueKind};
use minijinja::{Environment, Error, ErrorKind, State, Value};

const SHOWN_CHARS_MAX: usize = 20;
const CALL: &str = "_compare(";
/// Each operator with the names of its test, as in `select("gt", 80)`.
const TESTS: [(&str, &[&str]); 6] = [
    ("==", &["==", "eq", "equalto"]),
    ("!=", &["!=", "ne"]),
    ("<", &["<", "lt", "lessthan"]),
    ("<=", &["<=", "le"]),
    (">", &[">", "gt", "greaterthan"]),
    (">=", &[">=", "ge"]),
];
/// These words bind less than a comparison.
const WEAKER: [&str; 6] = ["and", "or", "not", "if", "else", "recursive"];

/// Replacements in a template, in their order.
#[derive(Debug, Default)]
pub(super) struct Edits(Vec<(Range<usize>, String)>);

/// The expression inside one pair of brackets, since the last token that binds less than a comparison.
#[derive(Default)]
struct Chain {
    start: Option<usize>,
    has_operator: bool,
}

pub(super) fn add_to(environment: &mut Environment<'_>) {
    environment.add_function(CALL.trim_end_matches('('), chain);
    for (operator, names) in TESTS {
        for name in names {
            environment.add_test(*name, move |left: &Value, right: &Value| {
                compare(left, operator, right)
            });
        }
    }
}

impl Edits {
    /// `source` must be a valid template.
    pub fn of(source: &str) -> Self {
        let (mut edits, mut chains) = (Self::default(), vec![Chain::default()]);
        let (mut before, mut before_end) = (Token::BlockEnd, 0);
        // The next word is the name of an attribute, a filter or a test. The next `in` belongs to `for`.
        let (mut is_name, mut is_in_for) = (false, false);
        let mut not_at = None;
        for (token, span) in tokenize(source, false, Default::default()).flatten() {
            let at = span.start_offset as usize..span.end_offset as usize;
            let word = match token {
                Token::Ident(word) if !is_name => word,
                _ => "",
            };
            let is_closer = matches!(
                token,
                Token::ParenClose | Token::BracketClose | Token::BraceClose
            );
            let chain = chains.last_mut().expect("the brackets are balanced");
            let is_tag = matches!(before, Token::BlockStart);
            if word == "not" && chain.start.is_some() {
                not_at = Some(at.start);
            } else if is_tag || word == "in" && is_in_for {
                is_in_for = word == "for";
                edits.close(chain, before_end);
            } else if is_closer || WEAKER.contains(&word) || is_separator(&token) {
                edits.close(chain, before_end);
            } else if word == "in" || is_operator(&token) {
                let operator = not_at.map_or(&source[at.clone()], |_| "not in");
                if !std::mem::replace(&mut chain.has_operator, true) {
                    let start = chain.start.unwrap_or(at.start);
                    edits.0.push((start..start, CALL.into()));
                }
                let start = not_at.take().unwrap_or(at.start);
                edits.0.push((start..at.end, format!(", \"{operator}\", ")));
            } else {
                chain.start.get_or_insert(at.start);
            }
            if is_closer {
                chains.pop();
            } else if matches!(
                token,
                Token::ParenOpen | Token::BracketOpen | Token::BraceOpen
            ) {
                chains.push(Chain::default());
            }
            let is_negated_test =
                matches!((&before, &token), (Token::Ident("is"), Token::Ident("not")));
            is_name = word == "is" || is_negated_test || matches!(token, Token::Dot | Token::Pipe);
            (before, before_end) = (token, at.end);
        }
        // Calls that begin at one place are equal, so their order does not matter.
        edits.0.sort_by_key(|(range, _)| (range.start, range.end));
        edits
    }

    pub fn apply(&self, source: &str) -> String {
        let (mut edited, mut done) = (String::new(), 0);
        for (range, text) in &self.0 {
            edited.extend([&source[done..range.start], text]);
            done = range.end;
        }
        edited + &source[done..]
    }

    /// Turns an offset in the edited template into one in its source.
    pub fn offset_in_source(&self, offset: usize) -> usize {
        let (mut edited_at, mut source_at) = (0, 0);
        for (range, text) in &self.0 {
            let start = edited_at + range.start - source_at;
            if offset < start {
                break;
            } else if offset < start + text.len() {
                return range.start;
            }
            (edited_at, source_at) = (start + text.len(), range.end);
        }
        source_at + offset - edited_at
    }

    fn close(&mut self, chain: &mut Chain, end: usize) {
        if std::mem::take(chain).has_operator {
            self.0.push((end..end, ")".into()));
        }
    }
}

fn is_separator(token: &Token<'_>) -> bool {
    use Token as T;
    matches!(token, T::Comma | T::Colon | T::Assign | T::TemplateData(_))
        || matches!(
            token,
            T::VariableStart | T::VariableEnd | T::BlockStart | T::BlockEnd
        )
}

fn is_operator(token: &Token<'_>) -> bool {
    use Token as T;
    matches!(token, T::Eq | T::Ne | T::Lt | T::Lte | T::Gt | T::Gte)
}

/// Takes values with an operator between each two, as in `0 < t < 80`.
fn chain(state: &mut State<'_, '_>, parts: Rest<Value>) -> Result<bool, Error> {
    for [left, operator, right] in parts.array_windows().step_by(2) {
        let holds = match operator.as_str().unwrap_or_default() {
            "in" => contains(state, right, left)?,
            "not in" => !contains(state, right, left)?,
            operator => compare(left, operator, right)?,
        };
        if !holds {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Only values of one kind have an order.
fn compare(left: &Value, operator: &str, right: &Value) -> Result<bool, Error> {
    let is_equality = matches!(operator, "==" | "!=");
    let is_mixed = left.kind() != right.kind() && (!is_equality || are_confused(left, right));
    if is_mixed || left.is_undefined() || right.is_undefined() {
        return Err(mismatch(left, right));
    }
    Ok(match operator {
        "==" => left == right,
        "!=" => left != right,
        "<" => left.cmp(right) == Ordering::Less,
        "<=" => left.cmp(right) != Ordering::Greater,
        ">" => left.cmp(right) == Ordering::Greater,
        _ => left.cmp(right) != Ordering::Less,
    })
}

/// A list that has both texts and numbers may be asked for either.
fn contains(state: &mut State<'_, '_>, all: &Value, one: &Value) -> Result<bool, Error> {
    if one.is_undefined() || all.is_undefined() {
        return Err(mismatch(one, all));
    }
    let has_its_kind = all.try_iter()?.any(|member| member.kind() == one.kind());
    if !has_its_kind && let Some(other) = all.try_iter()?.find(|member| are_confused(one, member)) {
        return Err(mismatch(one, &other));
    }
    state.perform_test("in", &[one.clone(), all.clone()])
}

fn are_confused(left: &Value, right: &Value) -> bool {
    use ValueKind::{Number, String};
    matches!(
        (left.kind(), right.kind()),
        (Number, String) | (String, Number)
    )
}

fn mismatch(left: &Value, right: &Value) -> Error {
    if left.is_undefined() || right.is_undefined() {
        return ErrorKind::UndefinedError.into();
    }
    let [left_is, right_is] = [left, right].map(|value| match value.kind() {
        ValueKind::String => format!("the text \"{}\"", cut(&value.to_string(), SHOWN_CHARS_MAX)),
        ValueKind::Number => format!("the number {value}"),
        ValueKind::None => "null".into(),
        kind => format!("a {kind}"),
    });
    let hint = if are_confused(left, right) {
        ": use `| number` for a number in quotes"
    } else {
        ""
    };
    let detail = format!("it compares {left_is} with {right_is}{hint}");
    Error::new(ErrorKind::InvalidOperation, detail)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_comparison_becomes_a_call_with_its_whole_operands() {
        for (source, edited) in [
            (
                "a > b {{ a.in + 1 >= -2 }}",
                "a > b {{ C(a.in + 1 , '>=',  -2) }}",
            ),
            (
                "{{ not a|f(b<c)==d or e }}",
                "{{ not C(a|f(C(b, '<', c)), '==', d) or e }}",
            ),
            (
                "{{ 1<a<3 if a not in b else c }}",
                "{{ C(1, '<', a, '<', 3) if C(a , 'not in',  b) else c }}",
            ),
            (
                "{{ a is not in [b] and a is in b }}",
                "{{ a is not in [b] and a is in b }}",
            ),
            (
                "{%- for a, b in c if a in d -%}",
                "{%- for a, b in c if C(a , 'in',  d) -%}",
            ),
            (
                "{% set a = {'k': (b>1)!=c} %}",
                "{% set a = {'k': C((C(b, '>', 1)), '!=', c)} %}",
            ),
        ] {
            let expected = edited.replace("C(", CALL).replace('\'', "\"");
            let (edits, source) = (Edits::of(source), source.replace('\'', "\""));
            assert_eq!(edits.apply(&source), expected);
            assert_eq!(edits.offset_in_source(expected.len()), source.len());
        }
    }
}
