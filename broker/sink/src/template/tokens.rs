//! The tokens of a template, each with the role of its word.

use std::ops::Range;

use minijinja::machinery::{Token, tokenize};

/// One token of a template.
pub(super) struct Piece<'a> {
    pub token: Token<'a>,
    pub at: Range<usize>,
    role: Role,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// A keyword or a variable.
    Free,
    /// The first word of a block, such as `for`.
    Tag,
    Attribute,
    Filter,
    Test,
    /// The `not` of `is not`.
    Negation,
}

impl<'a> Piece<'a> {
    /// Its text, if it is a word in this role.
    pub fn word(&self, role: Role) -> Option<&'a str> {
        match self.token {
            Token::Ident(word) if self.role == role => Some(word),
            _ => None,
        }
    }
}

/// `source` must be a valid template.
pub(super) fn pieces(source: &str) -> impl Iterator<Item = Piece<'_>> {
    let mut next = Role::Free;
    let tokens = tokenize(source, false, Default::default()).flatten();
    tokens.map(move |(token, span)| {
        let is_negation = next == Role::Test && matches!(token, Token::Ident("not"));
        let role = if is_negation { Role::Negation } else { next };
        next = match (&token, role) {
            (Token::Ident("is"), Role::Free) | (_, Role::Negation) => Role::Test,
            (Token::BlockStart, _) => Role::Tag,
            (Token::Dot, _) => Role::Attribute,
            (Token::Pipe, _) => Role::Filter,
            _ => Role::Free,
        };
        let at = span.start_offset as usize..span.end_offset as usize;
        Piece { token, at, role }
    })
}
