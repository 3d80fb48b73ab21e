//! Parses an expression by recursive descent. `not` binds closest, and `or` least.

use regex_lite::RegexBuilder;
use serde_json::Value;

use super::shapes::Shape;
use super::{Expression, Filter, Term, Test};
use crate::error::Error;

/// The deepest nesting of parentheses and `not`.
const DEPTH_MAX: usize = 32;

/// The most terms in an expression. Programs write one for each name in a list.
const TERMS_MAX: usize = 256;

/// The most names in a selector.
const SELECTOR_NAMES_MAX: usize = 8;

/// The memory of all compiled patterns of an expression, in bytes.
const PATTERN_BYTES_MAX: usize = 64 << 10;

/// The least of that memory that a pattern counts for.
const PATTERN_BYTES_MIN: usize = 512;

/// For each byte of text, a pattern does at most one unit of work for so many bytes of its memory.
const PATTERN_BYTES_PER_WORK: usize = 16;

/// A result whose error says what is wrong with the expression.
type Parsed<T> = Result<T, String>;

struct Parser<'a> {
    rest: &'a str,
    shape: &'static Shape,
    terms: Vec<Term>,
    pattern_bytes: usize,
}

impl Filter {
    /// Parses a filter for records of this `shape`. An empty text matches everything.
    pub(crate) fn parse(text: &str, shape: &'static Shape) -> Result<Filter, Error> {
        if text.is_empty() {
            return Ok(Filter::default());
        }
        let mut parser = Parser { rest: text, shape, terms: Vec::new(), pattern_bytes: 0 };
        let parsed = parser.any(0).and_then(|expression| match parser.rest.trim() {
            "" => Ok(expression),
            _ => Err("expected and, or, or the end".to_owned()),
        });
        let expression = parsed.map_err(|problem| {
            let at = text.len() - parser.rest.len();
            Error::bad_request(format!(
                "Failed to create boolean expression evaluator: at byte {at}: {problem}"
            ))
        })?;
        Ok(Filter { expression: Some(expression), terms: parser.terms, ..Filter::default() })
    }
}

impl<'a> Parser<'a> {
    fn any(&mut self, depth: usize) -> Parsed<Expression> {
        let mut any = vec![self.all(depth)?];
        while self.take("or") {
            any.push(self.all(depth)?);
        }
        Ok(Expression::Any(any))
    }

    fn all(&mut self, depth: usize) -> Parsed<Expression> {
        let mut all = vec![self.operand(depth)?];
        while self.take("and") {
            all.push(self.operand(depth)?);
        }
        Ok(Expression::All(all))
    }

    fn operand(&mut self, depth: usize) -> Parsed<Expression> {
        if depth > DEPTH_MAX {
            return Err(format!("the expression is nested deeper than {DEPTH_MAX}"));
        }
        if self.take("not") {
            return Ok(Expression::Not(self.operand(depth + 1)?.into()));
        }
        if self.take("(") {
            let inner = self.any(depth + 1)?;
            return self.expect(")").map(|()| inner);
        }
        if self.terms.len() == TERMS_MAX {
            return Err(format!("the expression has more than {TERMS_MAX} terms"));
        }
        let mut term = self.term()?;
        self.fit(&mut term)?;
        self.terms.push(term);
        Ok(Expression::Term(self.terms.len() - 1))
    }

    fn term(&mut self) -> Parsed<Term> {
        // Only `in` has its value on the left.
        let start = self.rest;
        let (value, is_negated) = (self.value()?, self.take("not"));
        if self.take("in") {
            return Ok(Term {
                selector: self.selector()?,
                test: Test::Contains(value),
                is_negated,
            });
        }
        self.rest = start;
        let selector = self.selector()?;
        for (operator, is_negated) in [("==", false), ("!=", true)] {
            if self.take(operator) {
                return Ok(Term { selector, test: Test::Equals(self.value()?.into()), is_negated });
            }
        }
        let (has_is, is_negated) = (self.take("is"), self.take("not"));
        let test = match (has_is, self.word()) {
            (true, "empty") => Test::IsEmpty,
            (false, "contains") => Test::Contains(self.value()?),
            (false, "matches") => self.pattern()?,
            _ => return Err("expected ==, !=, in, contains, matches or is empty".to_owned()),
        };
        Ok(Term { selector, test, is_negated })
    }

    /// Checks that the term's field exists and suits its test, and gives its value that type.
    fn fit(&self, Term { selector, test, .. }: &mut Term) -> Parsed<()> {
        let name = selector.join(".");
        let unsuited = || format!("the operator or the value does not suit the selector {name:?}");
        let shape = selector.iter().try_fold(self.shape, |shape, field| shape.field(field));
        match (shape.map_err(|hint| format!("Selector {name:?} is not valid: {hint}"))?, test) {
            (shape, Test::Equals(value)) => {
                let text = value.as_str().unwrap_or_default();
                *value = match (shape, text) {
                    (Shape::Unused, "" | "0" | "false") => Value::Null,
                    (Shape::Text | Shape::Unused, _) => text.into(),
                    (Shape::Number, _) => text.parse::<i64>().map_err(|_| unsuited())?.into(),
                    (Shape::Flag, "1" | "t" | "T" | "true" | "True" | "TRUE") => true.into(),
                    (Shape::Flag, "0" | "f" | "F" | "false" | "False" | "FALSE") => false.into(),
                    _ => return Err(unsuited()),
                };
                Ok(())
            }
            (Shape::Text | Shape::Unused, _)
            | (Shape::List(_) | Shape::Map(_), Test::IsEmpty)
            | (Shape::List(Shape::Text) | Shape::Map(_), Test::Contains(_)) => Ok(()),
            _ => Err(unsuited()),
        }
    }

    /// Compiles a pattern under a rising limit, because the library does not tell its size.
    fn pattern(&mut self) -> Parsed<Test> {
        let text = self.value()?;
        let mut problem = "the patterns are too large".to_owned();
        let mut bytes = PATTERN_BYTES_MIN.max(text.len() * PATTERN_BYTES_PER_WORK);
        while self.pattern_bytes + bytes <= PATTERN_BYTES_MAX {
            match RegexBuilder::new(&text).size_limit(bytes).build() {
                Ok(pattern) => {
                    self.pattern_bytes += bytes;
                    return Ok(Test::Matches(pattern, bytes / PATTERN_BYTES_PER_WORK));
                }
                Err(error) => problem = format!("the pattern is not valid: {error}"),
            }
            bytes *= 2;
        }
        Err(problem)
    }

    /// Parses names such as `Service.Meta.zone` or `Service.Meta["a.b"]`.
    fn selector(&mut self) -> Parsed<Vec<String>> {
        let mut names = Vec::new();
        loop {
            names.extend(self.word().split('.').take(SELECTOR_NAMES_MAX + 1).map(str::to_owned));
            while self.take("[") {
                names.push(self.value()?);
                self.expect("]")?;
            }
            if names[0].is_empty() || names.len() > SELECTOR_NAMES_MAX {
                return Err("expected the name of a field".to_owned());
            }
            let Some(rest) = self.rest.strip_prefix('.') else { return Ok(names) };
            self.rest = rest;
        }
    }

    /// Parses a word, a text in double quotes with escapes, or a text in backticks without.
    fn value(&mut self) -> Parsed<String> {
        let unclosed = || "a text lacks its closing quote, or has an unknown escape".to_owned();
        if self.take("`") {
            let text;
            (text, self.rest) = self.rest.split_once('`').ok_or_else(unclosed)?;
            return Ok(text.to_owned());
        }
        if self.rest.starts_with('"') {
            let mut texts = serde_json::Deserializer::from_str(self.rest).into_iter::<String>();
            let text = texts.next().and_then(Result::ok).ok_or_else(unclosed)?;
            self.rest = &self.rest[texts.byte_offset()..];
            return Ok(text);
        }
        match self.word() {
            "" => Err("expected a field or a value".to_owned()),
            word => Ok(word.to_owned()),
        }
    }

    fn word(&mut self) -> &'a str {
        let text = self.rest.trim_start();
        self.rest = text.trim_start_matches(is_of_word);
        &text[..text.len() - self.rest.len()]
    }

    /// Skips white space, and then `token` if that comes next. Returns whether it does.
    fn take(&mut self, token: &str) -> bool {
        self.rest = self.rest.trim_start();
        let is_whole = |rest: &&str| !(token.ends_with(is_of_word) && rest.starts_with(is_of_word));
        self.rest.strip_prefix(token).filter(is_whole).map(|rest| self.rest = rest).is_some()
    }

    fn expect(&mut self, token: &str) -> Parsed<()> {
        self.take(token).then_some(()).ok_or_else(|| format!("expected {token}"))
    }
}

fn is_of_word(character: char) -> bool {
    character.is_alphanumeric() || "_-./".contains(character)
}
