//! Paged lists. A page continues after a key, so a concurrent change neither repeats nor skips
//! another item.

use proto_cluster::cluster::LabelFilter;
use serde::Deserialize;
use utoipa::IntoParams;

use super::{Answer, Problem};

const DEFAULT_LIMIT: usize = 100;
const MAX_LIMIT: usize = 1000;

/// Declares a list's query: `limit`, `after` and the given filters.
macro_rules! list_query {
    ($name:ident { $($filters:tt)* }) => {
        #[derive(Default, serde::Deserialize, utoipa::IntoParams)]
        #[into_params(parameter_in = Query)]
        #[serde(default)]
        struct $name {
            /// Most items on the page. The default is 100.
            #[param(minimum = 1, maximum = 1000)]
            limit: Option<usize>,
            /// The previous page's `next`.
            after: Option<String>,
            $($filters)*
        }

        impl $name {
            fn paging(&self) -> $crate::api::page::Paging {
                $crate::api::page::Paging { limit: self.limit, after: self.after.clone() }
            }
        }
    };
}
pub(super) use list_query;

/// The query of a list without filters.
#[derive(Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct Paging {
    /// Most items on the page. The default is 100.
    #[param(minimum = 1, maximum = 1000)]
    pub limit: Option<usize>,
    /// The previous page's `next`.
    pub after: Option<String>,
}

impl Paging {
    /// The items of the page in the order of their unique keys, and the key after which the next page begins.
    pub fn select<T>(
        &self,
        items: impl IntoIterator<Item = T>,
        key: impl Fn(&T) -> String,
    ) -> Answer<(Vec<T>, Option<String>)> {
        let limit = checked_limit(self.limit)?;
        let mut keyed: Vec<(String, T)> =
            items.into_iter().map(|item| (key(&item), item)).collect();
        keyed.retain(|(key, _)| self.after.as_ref().is_none_or(|after| key > after));
        keyed.sort_by(|a, b| a.0.cmp(&b.0));
        let next = (keyed.len() > limit).then(|| keyed[limit - 1].0.clone());
        Ok((
            keyed
                .into_iter()
                .take(limit)
                .map(|(_, item)| item)
                .collect(),
            next,
        ))
    }
}

pub(super) fn checked_limit(limit: Option<usize>) -> Answer<usize> {
    let limit = limit.unwrap_or(DEFAULT_LIMIT);
    if !(1..=MAX_LIMIT).contains(&limit) {
        return Err(Problem::usage(format!(
            "limit must be from 1 to {MAX_LIMIT}"
        )));
    }
    Ok(limit)
}

/// The filters of the `label` parameters. An invalid key is not an error, because no object has it.
pub(super) fn label_filters(texts: Vec<String>) -> Vec<LabelFilter> {
    let filter = |text: String| match text.split_once('=') {
        Some((key, value)) => LabelFilter {
            key: key.to_owned(),
            value: Some(value.to_owned()),
        },
        None => LabelFilter {
            key: text,
            value: None,
        },
    };
    texts.into_iter().map(filter).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_continues_after_its_key_even_if_that_item_is_gone() {
        let select = |after: Option<&str>, items: &[&'static str]| {
            let paging = Paging {
                limit: Some(2),
                after: after.map(str::to_owned),
            };
            paging
                .select(items.iter().copied(), |item| item.to_string())
                .unwrap()
        };
        assert_eq!(
            select(None, &["d", "b", "a", "c"]),
            (vec!["a", "b"], Some("b".into()))
        );
        assert_eq!(select(Some("b"), &["d", "c"]), (vec!["c", "d"], None));
        assert!(checked_limit(Some(0)).is_err() && checked_limit(Some(MAX_LIMIT + 1)).is_err());
    }
}
