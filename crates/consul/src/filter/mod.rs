//! Evaluates the parameter `filter`, such as `"v2" in Service.Tags and Node.Meta.zone != "a"`.
//!
//! An expression combines *terms*, each of which tests one field of a record. A field within a list
//! of objects, such as `Checks.Status`, passes a test if it does so in any of the objects. So a
//! large record can be shown to the filter in parts, and never has to exist as a whole.

mod parse;
pub(crate) mod shapes;

use std::cell::Cell;

use regex_lite::Regex;
use serde_json::Value;

use crate::error::{Error, Result};

/// The most work of one query's filter, in bytes that are rendered or compared. A simple filter
/// counts for a few thousand on each instance.
const WORK_MAX: usize = 1 << 28;

/// The work for a value of JSON, beside its bytes.
const VALUE_WORK: usize = 32;

/// A parsed expression, with the work that it has done. The default matches everything.
#[derive(Debug, Default)]
pub(crate) struct Filter {
    expression: Option<Expression>,
    terms: Vec<Term>,
    work: Cell<usize>,
}

/// For each term, whether it holds for some parts of a record. `None` if they lack its field.
#[derive(Clone, Debug, Default)]
pub(crate) struct TermResults(Vec<Option<bool>>);

#[derive(Debug)]
enum Expression {
    /// The term with this number.
    Term(usize),
    Not(Box<Expression>),
    All(Vec<Expression>),
    Any(Vec<Expression>),
}

#[derive(Debug)]
struct Term {
    selector: Vec<String>,
    test: Test,
    is_negated: bool,
}

#[derive(Debug)]
enum Test {
    Equals(Value),
    IsEmpty,
    /// The text is an item of a list, a key of a map, or a part of a text.
    Contains(String),
    /// A pattern, and the most work that it takes for one byte.
    Matches(Regex, usize),
}

impl Filter {
    /// Keeps the records that match in the form that `render` gives them.
    pub(crate) fn retain<T>(
        &self,
        records: &mut Vec<T>,
        mut render: impl FnMut(&T) -> Result<Value>,
    ) -> Result<()> {
        self.retain_if(records, |record| self.matches(std::iter::once(render(record)?)))
    }

    /// As [`Filter::retain`], with a function that calls [`Filter::matches`] itself.
    pub(crate) fn retain_if<T>(
        &self,
        records: &mut Vec<T>,
        matches: impl FnMut(&T) -> Result<bool>,
    ) -> Result<()> {
        if self.expression.is_some() {
            let verdicts: Vec<bool> = records.iter().map(matches).collect::<Result<_>>()?;
            let mut verdicts = verdicts.into_iter();
            records.retain(|_| verdicts.next() == Some(true));
        }
        Ok(())
    }

    /// Whether a record matches. Each of its `parts` is an object with some of its fields.
    pub(crate) fn matches(&self, parts: impl Iterator<Item = Value>) -> Result<bool> {
        self.matches_with(&TermResults::default(), parts)
    }

    /// Tests `parts` that many records share, such as the node of several instances.
    pub(crate) fn test_shared(&self, parts: impl Iterator<Item = Value>) -> Result<TermResults> {
        self.test(TermResults::default(), parts)
    }

    /// As [`Filter::matches`], for a record whose `shared` parts have been tested.
    pub(crate) fn matches_with(
        &self,
        shared: &TermResults,
        parts: impl Iterator<Item = Value>,
    ) -> Result<bool> {
        let Some(expression) = &self.expression else { return Ok(true) };
        let TermResults(results) = self.test(shared.clone(), parts)?;

        // A term whose field is in no part is tested on a missing value.
        let complete = |(term, result): (&Term, Option<bool>)| {
            result.map_or_else(|| self.holds(term, &Value::Null, &[]), Ok)
        };
        let results: Vec<bool> =
            self.terms.iter().zip(results).map(complete).collect::<Result<_>>()?;
        Ok(expression.holds(&results))
    }

    /// Adds what `parts` show to the `results` of other parts.
    fn test(
        &self,
        TermResults(mut results): TermResults,
        parts: impl Iterator<Item = Value>,
    ) -> Result<TermResults> {
        if self.terms.is_empty() {
            return Ok(TermResults::default());
        }

        results.resize(self.terms.len(), None);
        for part in parts {
            self.spend(work_of(&part) + VALUE_WORK * self.terms.len())?;
            for (term, result) in self.terms.iter().zip(&mut results) {
                if *result != Some(true) && part.get(&term.selector[0]).is_some() {
                    *result = Some(self.holds(term, &part, &term.selector)?);
                }
            }
        }
        Ok(TermResults(results))
    }

    /// Returns as few of `tags` as give the same result in every term. A term can ask only whether
    /// a list is empty or has some item, so thousands of tags need not be rendered for each check.
    pub(crate) fn relevant_tags(&self, tags: &[String]) -> Result<Vec<String>> {
        let mut relevant: Vec<String> = tags.first().cloned().into_iter().collect();
        for term in &self.terms {
            let Test::Contains(wanted) = &term.test else { continue };
            self.spend(tags.len())?;
            relevant.extend(tags.iter().find(|tag| *tag == wanted).cloned());
        }
        Ok(relevant)
    }

    /// The names of the outermost fields that the filter tests.
    pub(crate) fn fields(&self) -> impl Iterator<Item = &str> {
        self.terms.iter().map(|term| term.selector[0].as_str())
    }

    /// Whether a term tests the outermost field with this name.
    pub(crate) fn tests(&self, name: &str) -> bool {
        self.fields().any(|field| field == name)
    }

    /// Whether `term` holds for the field at `path` below `value`.
    fn holds(&self, term: &Term, value: &Value, path: &[String]) -> Result<bool> {
        match (value, path) {
            (_, []) => {
                let factor = if let Test::Matches(_, work) = term.test { work } else { 1 };
                self.spend(
                    factor * value.as_str().map_or_else(|| work_of(value), |text| text.len() + 1),
                )?;
                Ok(term.test.passes(value) != term.is_negated)
            }
            (Value::Array(items), _) => {
                items.iter().try_fold(false, |any, item| Ok(any || self.holds(term, item, path)?))
            }
            (_, [name, rest @ ..]) => self.holds(term, &value[name], rest),
        }
    }

    fn spend(&self, work: usize) -> Result<()> {
        self.work.set(self.work.get() + work);
        let text = "The filter takes too much work on this list; use fewer or simpler terms";
        (self.work.get() <= WORK_MAX).then_some(()).ok_or_else(|| Error::bad_request(text))
    }
}

impl Expression {
    fn holds(&self, terms: &[bool]) -> bool {
        match self {
            Expression::Term(number) => terms[*number],
            Expression::Not(inner) => !inner.holds(terms),
            Expression::All(all) => all.iter().all(|inner| inner.holds(terms)),
            Expression::Any(any) => any.iter().any(|inner| inner.holds(terms)),
        }
    }
}

impl Test {
    /// A field that is missing is empty, and passes no other test.
    fn passes(&self, value: &Value) -> bool {
        match (self, value) {
            (Test::Equals(wanted), _) => value == wanted,
            (Test::IsEmpty, Value::Null) => true,
            (Test::IsEmpty, Value::String(text)) => text.is_empty(),
            (Test::IsEmpty, Value::Array(items)) => items.is_empty(),
            (Test::IsEmpty, Value::Object(map)) => map.is_empty(),
            (Test::Contains(part), Value::String(text)) => text.contains(part),
            (Test::Contains(item), Value::Array(items)) => items.iter().any(|own| own == item),
            (Test::Contains(key), Value::Object(map)) => map.contains_key(key),
            (Test::Matches(pattern, _), Value::String(text)) => pattern.is_match(text),
            _ => false,
        }
    }
}

fn work_of(value: &Value) -> usize {
    VALUE_WORK
        + match value {
            Value::String(text) => text.len(),
            Value::Array(items) => items.iter().map(work_of).sum(),
            Value::Object(map) => map.iter().map(|(key, value)| key.len() + work_of(value)).sum(),
            _ => 0,
        }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn evaluate(text: &str) -> Result<bool> {
        let parts = [
            json!({"Service": {"ID": "web-1", "Port": 80, "Tags": ["v2"], "Meta": {"a.b": "x"}}}),
            json!({"Checks": [{"Status": "passing", "Notes": "n".repeat(500_000)}]}),
            json!({"Checks": [{"Status": "warning"}]}),
        ];
        Filter::parse(text, &shapes::HEALTH)?.matches(parts.into_iter())
    }

    #[test]
    fn each_operator_tests_its_field() {
        for text in [
            r#""v2" in Service.Tags and v not in Service.Tags"#,
            r#"Service.Tags contains `v2` and Service.ID contains "b-" and "a.b" in Service.Meta"#,
            r#"Service.Meta["a.b"]==x and Service.Meta.other != "" and Service.Port == 80"#,
            r#"Service.ID matches "^web-\\d$" and Service.Meta.other not matches "x""#,
            "Checks.Status == warning and Checks.Status != warning and Checks is not empty",
            "Service.Port == 80 or Service.Port == 1 and Service.Port == 2",
            r#"Node.Meta is empty and Service.Kind == "" and Service.Connect.Native == false"#,
        ] {
            assert_eq!(evaluate(text), Ok(true), "{text}");
            assert_eq!(evaluate(&format!("not ({text})")), Ok(false), "{text}");
        }
    }

    #[test]
    fn a_shared_part_counts_for_each_record() {
        let text = "Checks.Status == warning and Service.ID == a";
        let filter = Filter::parse(text, &shapes::HEALTH).unwrap();
        let check = |status| json!({"Checks": [{"Status": status}]});
        let matches = |of_node, id| {
            let shared = filter.test_shared([check(of_node)].into_iter()).unwrap();
            let own = [json!({"Service": {"ID": id}}), check("passing")];
            filter.matches_with(&shared, own.into_iter()).unwrap()
        };
        assert!(matches("warning", "a"));
        assert!(!matches("warning", "b") && !matches("passing", "a"));
    }

    #[test]
    fn only_the_first_tag_and_those_that_a_term_names_are_relevant() {
        let text = "c in Service.Tags or x not in Service.Tags or Service.Tags is empty";
        let filter = Filter::parse(text, &shapes::HEALTH).unwrap();
        let tags = ["a", "b", "c", "c", "d"].map(String::from);
        assert_eq!(filter.relevant_tags(&tags).unwrap(), ["a", "c"]);
        assert!(filter.relevant_tags(&[]).unwrap().is_empty());
    }

    #[test]
    fn mistakes_and_excesses_are_named() {
        for (text, problem) in [
            ("Service.Tag is empty", "has the fields ID, Service"),
            ("Service.Tags == v2", "does not suit"),
            ("Service.Port == http", "does not suit"),
            ("Service.ID == a b", "the end"),
            (r#"Service.ID == "a"#, "closing quote"),
            (r#"Service.ID matches "(""#, "pattern"),
            (&"(".repeat(100), "deeper"),
            (&["Service.ID == a"; 300].join(" or "), "terms"),
            (r#"Checks.Notes matches "n{500}x""#, "too much work"),
        ] {
            let error = evaluate(text).expect_err(text).to_string();
            assert!(error.contains(problem), "{text}: {error}");
        }
    }
}
