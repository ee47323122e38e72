//! Makes it an error to take a text for a number. In Jinja, `"9" > 80` is true, `"80" == 80` is false, and `"21" * 2` is `"2121"`.
//!
//! The library has no hook for its operators, so this edits the template. `a < b` becomes `_compare(a, "<", b)`, and `a * b` becomes
//! `a|_factor * b|_factor`.

use std::ops::Range;

use flotte_text::visible::cut;
use minijinja::machinery::Token;
use minijinja::value::{Rest, ValueKind};
use minijinja::{Environment, Error, ErrorKind, State, Value};

use super::tokens::{Piece, Role, pieces};

const FACTOR: &str = "|_factor";
const HINT: &str = "use `| number` for a number in quotes";
const BYTES_PER_STEP: u64 = 256;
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
const WEAKER: [&str; 5] = ["and", "or", "if", "else", "recursive"];

/// Replacements in a template, in their order.
#[derive(Debug, Default)]
pub(super) struct Edits(Vec<(Range<usize>, String)>);

/// The expression inside one pair of brackets, since the last token that binds less than a comparison.
#[derive(Default)]
struct Chain {
    start: Option<usize>,
    has_operator: bool,
    /// The operand since the last operator follows a `*`.
    is_factor: bool,
    /// The last token ends an operand. So a `-` is no sign, and a word is no variable.
    has_operand: bool,
}

pub(super) fn add_to(environment: &mut Environment<'_>) {
    environment.add_function(CALL.trim_end_matches('('), chain);
    environment.add_filter(&FACTOR[1..], factor);
    environment.add_test("in", |state: &State<'_, '_>, one: &Value, all: &Value| {
        contains(state, all, one)
    });
    for (operator, names) in TESTS {
        for name in names {
            environment.add_test(
                *name,
                move |state: &State<'_, '_>, left: &Value, right: &Value| {
                    compare(state, left, operator, right)
                },
            );
        }
    }
}

impl Edits {
    /// `source` must be a valid template.
    pub fn of(source: &str) -> Self {
        let (mut edits, mut chains) = (Self::default(), vec![Chain::default()]);
        // The next `in` belongs to `for`, or to the `not` at this offset.
        let (mut is_in_for, mut not_at, mut before_end) = (false, None, 0);
        for piece in pieces(source) {
            let (Piece { token, at, .. }, word) = (&piece, piece.word(Role::Free));
            let is_closer = matches!(
                token,
                Token::ParenClose | Token::BracketClose | Token::BraceClose
            );
            let chain = chains.last_mut().expect("the brackets are balanced");
            let keyword = word.filter(|_| chain.has_operand).unwrap_or_default();
            let is_prefix = word == Some("not") && !chain.has_operand;
            let ends_targets = keyword == "in" && std::mem::take(&mut is_in_for);
            if keyword == "not" {
                not_at = Some(at.start);
                edits.end_operand(chain, before_end);
            } else if let Some(tag) = piece.word(Role::Tag) {
                is_in_for = tag == "for";
            } else if is_closer
                || is_prefix
                || ends_targets
                || WEAKER.contains(&keyword)
                || is_separator(token)
            {
                edits.close(chain, before_end);
            } else if keyword == "in" || is_comparison(token) {
                let operator = not_at.map_or(&source[at.clone()], |_| "not in");
                edits.end_operand(chain, before_end);
                if !std::mem::replace(&mut chain.has_operator, true) {
                    let start = chain.start.unwrap_or(at.start);
                    edits.0.push((start..start, CALL.into()));
                }
                let start = not_at.take().unwrap_or(at.start);
                edits.0.push((start..at.end, format!(", \"{operator}\", ")));
                chain.has_operand = false;
            } else if is_arithmetic(token) && chain.has_operand {
                let is_product = matches!(token, Token::Mul);
                chain.is_factor |= is_product;
                edits.end_operand(chain, before_end);
                (chain.is_factor, chain.has_operand) = (is_product, false);
            } else {
                chain.start.get_or_insert(at.start);
                chain.has_operand = !is_arithmetic(token);
            }
            if is_closer {
                chains.pop();
            } else if matches!(
                token,
                Token::ParenOpen | Token::BracketOpen | Token::BraceOpen
            ) {
                chains.push(Chain::default());
            }
            before_end = at.end;
        }
        // The sort is stable, so a factor ends before its call does.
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

    fn end_operand(&mut self, chain: &mut Chain, end: usize) {
        if std::mem::take(&mut chain.is_factor) {
            self.0.push((end..end, FACTOR.into()));
        }
    }

    fn close(&mut self, chain: &mut Chain, end: usize) {
        self.end_operand(chain, end);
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

fn is_arithmetic(token: &Token<'_>) -> bool {
    use Token as T;
    matches!(
        token,
        T::Plus | T::Minus | T::Mul | T::Div | T::FloorDiv | T::Mod | T::Pow | T::Tilde
    )
}

fn is_comparison(token: &Token<'_>) -> bool {
    use Token as T;
    matches!(token, T::Eq | T::Ne | T::Lt | T::Lte | T::Gt | T::Gte)
}

fn factor(value: Value) -> Result<Value, Error> {
    if value.kind() != ValueKind::String {
        return Ok(value);
    }
    let detail = format!("it multiplies {}: {HINT}", described(&value));
    Err(Error::new(ErrorKind::InvalidOperation, detail))
}

/// Takes values with an operator between each two, as in `0 < t < 80`.
fn chain(state: &State<'_, '_>, parts: Rest<Value>) -> Result<bool, Error> {
    for [left, operator, right] in parts.array_windows().step_by(2) {
        let holds = match operator.as_str().unwrap_or_default() {
            "in" => contains(state, right, left)?,
            "not in" => !contains(state, right, left)?,
            operator => compare(state, left, operator, right)?,
        };
        if !holds {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Only values of one kind have an order.
fn compare(
    state: &State<'_, '_>,
    left: &Value,
    operator: &str,
    right: &Value,
) -> Result<bool, Error> {
    let is_equality = matches!(operator, "==" | "!=");
    let kind = |value: &Value| match value.kind() {
        ValueKind::Iterable => ValueKind::Seq,
        kind => kind,
    };
    let is_mixed = kind(left) != kind(right) && (!is_equality || are_confused(left, right));
    let is_void = |value: &Value| {
        value.is_undefined()
            || value.is_number() && f64::try_from(value.clone()).is_ok_and(f64::is_nan)
    };
    if is_mixed || is_void(left) || is_void(right) {
        return Err(mismatch(left, right));
    }
    if kind(left) == kind(right) {
        charge(state, left)?;
    }
    // The library puts every list before every slice, whatever their members are.
    let order = || match kind(left) {
        ValueKind::Seq => Ok::<_, Error>(left.try_iter()?.cmp(right.try_iter()?)),
        _ => Ok(left.cmp(right)),
    };
    Ok(match operator {
        "==" => left == right,
        "!=" => left != right,
        "<" => order()?.is_lt(),
        "<=" => order()?.is_le(),
        ">" => order()?.is_gt(),
        _ => order()?.is_ge(),
    })
}

/// Takes fuel for all that a comparison with this value may visit.
fn charge(state: &State<'_, '_>, value: &Value) -> Result<(), Error> {
    if value.as_object().is_none() {
        return state.consume_fuel(value.as_str().map_or(0, str::len) as u64 / BYTES_PER_STEP);
    }
    // A lazy list may give its members only once.
    if value.len().is_none() {
        return Ok(());
    }
    value.try_iter()?.try_for_each(|member| {
        state.consume_fuel(1)?;
        match value.kind() {
            ValueKind::Map => charge(state, &value.get_item(&member)?),
            _ => charge(state, &member),
        }
    })
}

/// A list that has both texts and numbers may be asked for either.
fn contains(state: &State<'_, '_>, all: &Value, one: &Value) -> Result<bool, Error> {
    if one.is_undefined() || all.is_undefined() || all.is_none() {
        return Err(mismatch(one, all));
    }
    charge(state, one)?;
    let has_its_kind = all.try_iter()?.any(|member| member.kind() == one.kind());
    if !has_its_kind && let Some(other) = all.try_iter()?.find(|member| are_confused(one, member)) {
        return Err(mismatch(one, &other));
    }
    minijinja::tests::is_in(state, one, all)
}

/// Tells whether one is a text that may stand for the other.
fn are_confused(left: &Value, right: &Value) -> bool {
    use ValueKind::{Bool, Number, String};
    matches!(
        (left.kind(), right.kind()),
        (Number | Bool, String) | (String, Number | Bool)
    )
}

fn mismatch(left: &Value, right: &Value) -> Error {
    if left.is_undefined() || right.is_undefined() {
        return ErrorKind::UndefinedError.into();
    }
    let mut detail = format!("it compares {} with {}", described(left), described(right));
    if are_confused(left, right) && (left.is_number() || right.is_number()) {
        detail = format!("{detail}: {HINT}");
    }
    Error::new(ErrorKind::InvalidOperation, detail)
}

fn described(value: &Value) -> String {
    match value.kind() {
        ValueKind::String => format!("the text \"{}\"", cut(&value.to_string(), SHOWN_CHARS_MAX)),
        ValueKind::Number => format!("the number {value}"),
        ValueKind::None => "null".into(),
        ValueKind::Seq | ValueKind::Iterable => "a list".into(),
        kind => format!("a {kind}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_comparison_becomes_a_call_with_its_whole_operands() {
        for (source, edited) in [
            (
                "{{ a.is not in b and recursive>1 }}",
                "{{ C(a.is , 'not in',  b) and C(recursive, '>', 1) }}",
            ),
            (
                "{{ -a*-b.c*(d*2)+f(*g)>e*2 }}",
                "{{ C(-a|F*-b.c|F*(d|F*2|F)|F+f(*g), '>', e|F*2|F) }}",
            ),
            (
                "{{ a*2 not in b if not c*2 }}",
                "{{ C(a|F*2|F , 'not in',  b) if not c|F*2|F }}",
            ),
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
            let expected = edited
                .replace("C(", CALL)
                .replace("|F", FACTOR)
                .replace('\'', "\"");
            let (edits, source) = (Edits::of(source), source.replace('\'', "\""));
            assert_eq!(edits.apply(&source), expected);
            assert_eq!(edits.offset_in_source(expected.len()), source.len());
        }
    }
}
