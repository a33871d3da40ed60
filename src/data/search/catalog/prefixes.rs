//! Finds the indexes that cover a key, without comparing it with every prefix.

struct Row {
    prefix: Vec<u8>,
    /// The position of the index in the catalog.
    index: usize,
    /// The nearest earlier row whose prefix this one starts with.
    parent: Option<usize>,
}

/// The rows are sorted. The prefixes of a key are therefore among the last row that is not after
/// the key, and that row's ancestors.
#[derive(Default)]
pub(super) struct PrefixTable(Vec<Row>);

impl PrefixTable {
    /// Takes the prefixes of each index.
    pub(super) fn new<'a>(indexes: impl IntoIterator<Item = &'a [Vec<u8>]>) -> PrefixTable {
        let mut pairs = Vec::new();
        for (index, prefixes) in indexes.into_iter().enumerate() {
            let mut prefixes: Vec<_> = prefixes.iter().collect();
            prefixes.sort_unstable();
            prefixes.dedup_by(|longer, shorter| longer.starts_with(shorter));
            pairs.extend(prefixes.into_iter().map(|prefix| (prefix, index)));
        }
        pairs.sort_unstable();

        let mut table = PrefixTable::default();
        for (prefix, index) in pairs {
            let parent = table.rows_of(prefix).next();
            table.0.push(Row {
                prefix: prefix.clone(),
                index,
                parent,
            });
        }
        table
    }

    fn rows_of(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        let last = self
            .0
            .partition_point(|row| row.prefix[..] <= *key)
            .checked_sub(1);
        std::iter::successors(last, |&row| self.0[row].parent)
            .skip_while(|&row| !key.starts_with(&self.0[row].prefix))
    }

    /// The positions of the indexes that cover a key. Each occurs once.
    pub(super) fn indexes_of(&self, key: &[u8]) -> impl Iterator<Item = usize> {
        self.rows_of(key).map(|row| self.0[row].index)
    }

    /// The prefixes that start with no other, in order.
    pub(super) fn shortest(&self) -> Vec<&[u8]> {
        let roots = self.0.iter().filter(|row| row.parent.is_none());
        roots.map(|row| &row.prefix[..]).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_what_a_comparison_with_every_prefix_finds() {
        let indexes = ["a ab", "ab", "abc b", "ab", "aa ac", "ba"]
            .map(|list| list.split(' ').map(Vec::from).collect::<Vec<_>>());
        let table = PrefixTable::new(indexes.iter().map(Vec::as_slice));
        assert_eq!(table.shortest(), [b"a", b"b"]);

        for key in [
            "", "a", "aa", "ab", "abb", "abcd", "abd", "ad", "b", "bab", "c",
        ] {
            let covers = |prefix: &Vec<u8>| key.as_bytes().starts_with(prefix);
            let expected = (0..indexes.len()).filter(|&index| indexes[index].iter().any(covers));
            let mut found: Vec<_> = table.indexes_of(key.as_bytes()).collect();
            found.sort_unstable();
            assert_eq!(found, expected.collect::<Vec<_>>(), "{key}");
        }
    }
}
