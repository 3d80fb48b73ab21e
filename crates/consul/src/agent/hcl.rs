//! Reads version 1 of HCL, in which Consul's files are written. The libraries read only version 2,
//! which refuses its commas, its quoted names and its blocks on one line.
//!
//! `a { … }` and `a = { … }` are the same, `a "b" { … }` is `a { b { … } }`, and a name that is
//! repeated gives an array.

use serde_json::{Map, Value, json};

/// The deepest nesting of blocks and lists.
const DEPTH_MAX: usize = 32;

/// A result whose error says what was expected. It quotes nothing, since a file may hold tokens.
type Parsed<T> = Result<T, &'static str>;

/// The text that is not read yet.
struct Parser<'a>(&'a str);

pub(super) fn parse(text: &str) -> Result<Value, String> {
    let mut parser = Parser(text);
    let parsed =
        parser.fields(0).and_then(|all| parser.0.is_empty().then_some(all).ok_or("a name"));
    let line = text[..text.len() - parser.0.len()].split('\n').count();
    parsed.map_err(|expected| format!("expected {expected} at line {line}"))
}

impl<'a> Parser<'a> {
    /// Reads up to a closing brace, or to the end.
    fn fields(&mut self, depth: usize) -> Parsed<Value> {
        let mut fields = Map::new();
        while !self.rest().is_empty() && !self.0.starts_with('}') {
            let (name, mut value) = (self.name()?, self.after_name(depth)?);
            if let Some(earlier) = fields.remove(&name) {
                value = [items_of(&earlier), items_of(&value)].concat().into();
            }
            fields.insert(name, value);
            self.take(",");
        }
        Ok(fields.into())
    }

    fn after_name(&mut self, depth: usize) -> Parsed<Value> {
        if self.take("=") || self.0.starts_with('{') || depth > DEPTH_MAX {
            return self.value(depth);
        }
        let label = self.name().map_err(|_| "= or {")?;
        if self.take("=") {
            return Err("= after the name before");
        }
        Ok(json!({label: self.after_name(depth + 1)?}))
    }

    fn value(&mut self, depth: usize) -> Parsed<Value> {
        if depth > DEPTH_MAX {
            return Err("less nesting");
        }
        if self.take("{") {
            let fields = self.fields(depth + 1)?;
            return self.take("}").then_some(fields).ok_or("}");
        }
        if self.take("[") {
            let mut items = Vec::new();
            while !self.take("]") {
                items.push(self.value(depth + 1)?);
                self.take(",");
            }
            return Ok(items.into());
        }
        if self.take("<<") {
            return self.heredoc().map(Value::from);
        }
        match self.0.starts_with('"') {
            true => self.name().map(Value::from),
            false => self.word().parse().map_err(|_| "a value, with text in quotes"),
        }
    }

    /// Reads the lines up to the marker. With `<<-`, they lose the marker's indentation.
    fn heredoc(&mut self) -> Parsed<String> {
        let (is_indented, marker, mut lines) = (self.take("-"), self.word(), Vec::<&str>::new());
        self.through("\n");
        while !self.0.is_empty() {
            let line = self.through("\n");
            if line.trim() == marker {
                let indentation =
                    if is_indented { &line[..line.len() - line.trim_start().len()] } else { "" };
                return Ok(lines
                    .iter()
                    .map(|own| own.strip_prefix(indentation).unwrap_or(own))
                    .collect());
            }
            lines.push(line);
        }
        Err("the end of the heredoc")
    }

    /// Reads a word, or a text in quotes.
    fn name(&mut self) -> Parsed<String> {
        if !self.rest().starts_with('"') {
            return Some(self.word().to_owned()).filter(|word| !word.is_empty()).ok_or("a name");
        }
        let line = self.0.lines().next().unwrap_or_default();
        let (bytes, rest) =
            jangada_text::unquote(line).ok_or("a closing quote, or a known escape")?;
        let text = String::from_utf8(bytes).map_err(|_| "escapes that give UTF-8")?;
        self.0 = &self.0[line.len() - rest.len()..];
        Ok(text)
    }

    fn word(&mut self) -> &'a str {
        let text = self.0;
        self.0 = text.trim_start_matches(|own: char| own.is_alphanumeric() || "_-.".contains(own));
        &text[..text.len() - self.0.len()]
    }

    /// Reads up to the end of `end`, or else everything.
    fn through(&mut self, end: &str) -> &'a str {
        let read;
        (read, self.0) =
            self.0.split_at(self.0.find(end).map_or(self.0.len(), |at| at + end.len()));
        read
    }

    fn take(&mut self, token: &str) -> bool {
        self.rest().strip_prefix(token).map(|rest| self.0 = rest).is_some()
    }

    /// Skips white space and comments.
    fn rest(&mut self) -> &'a str {
        loop {
            self.0 = self.0.trim_start();
            match self.0.as_bytes() {
                [b'#', ..] | [b'/', b'/', ..] => self.through("\n"),
                [b'/', b'*', ..] if self.0.contains("*/") => self.through("*/"),
                _ => return self.0,
            };
        }
    }
}

/// Returns the items of an array, or else the one value.
pub(super) fn items_of(value: &Value) -> Vec<Value> {
    value.as_array().cloned().unwrap_or_else(|| vec![value.clone()])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `consul validate` of 1.7.3 accepts commas, quoted names and blocks on one line.
    #[test]
    fn files_are_read_as_consul_reads_them() {
        let text = r#"
            service { name = "a\x23", port = 80 meta { "a-b" = "c" } } // one
            service = { tags = ["x",], /* two */ tagged "lan" { on = true } }
            notes = <<-END
              text
              END"#;
        let services = json!([
            {"name": "a#", "port": 80, "meta": {"a-b": "c"}},
            {"tags": ["x"], "tagged": {"lan": {"on": true}}},
        ]);
        assert_eq!(parse(text), Ok(json!({"service": services, "notes": "text\n"})));
        for wrong in ["a {", "a = [", "}", "a = b", "a", "a \"b\" c = 1", "/* a", &"a ".repeat(99)]
        {
            assert!(parse(&format!("\n{wrong}")).expect_err(wrong).ends_with("line 2"), "{wrong}");
        }
    }
}
