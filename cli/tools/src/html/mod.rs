//! What the HTML reports share: the page, its style, and line plots. A report is one file with no
//! script and no external resource, in a light and a dark theme. Templates escape every value
//! unless it is marked as markup.

pub mod plot;

use minijinja::syntax::SyntaxConfig;
use minijinja::{AutoEscape, Environment, UndefinedBehavior, Value, context};

/// Renders a template into markup, which another template inserts without escaping it again.
pub(crate) fn fragment(template: &str, context: Value) -> Value {
    let mut environment = Environment::new();
    environment.set_auto_escape_callback(|_| AutoEscape::Html);
    environment.set_undefined_behavior(UndefinedBehavior::Strict);
    let syntax = SyntaxConfig::builder().trim_blocks(true).build();
    environment.set_syntax(syntax.expect("the default delimiters are valid"));
    Value::from_safe_string(
        environment
            .render_str(template, context)
            .expect("a built-in template is valid"),
    )
}

/// A whole page, whose body is `template`.
#[doc(hidden)]
pub fn page(title: &str, template: &str, context: Value) -> String {
    let style = Value::from_safe_string(include_str!("style.css").into());
    let page = fragment(
        include_str!("page.html"),
        context! { title, style, body => fragment(template, context) },
    );
    proto_base::text::escape_invisible(&page.to_string()).into_owned()
}

/// The date and time in UTC.
#[doc(hidden)]
pub fn date(unix_ms: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(unix_ms as i64).unwrap_or_default();
    time.strftime("%Y-%m-%d %H:%M UTC").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dates_are_in_utc() {
        assert_eq!(
            [0, 1_795_204_740_000].map(date),
            ["1970-01-01 00:00 UTC", "2026-11-20 19:59 UTC"]
        );
    }

    #[test]
    fn text_is_escaped_exactly_once() {
        let page = page("<a>", "<p>{{ name }}</p>", context! { name => "<script>&" });
        assert!(
            page.contains("<title>&lt;a&gt;</title>")
                && page.contains("<p>&lt;script&gt;&amp;</p>"),
            "{page}"
        );
    }
}
