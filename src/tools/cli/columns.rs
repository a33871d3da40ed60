//! Formats tables in which each column's title is declared beside the function for its cells.

/// A column's title, and the function that formats its cell for one item.
pub(crate) type Column<'a, T> = (&'a str, &'a dyn Fn(&T) -> String);

/// Formats a table with a header row, and one row for each item.
pub(crate) fn table_of<'a, T: 'a>(
    items: impl IntoIterator<Item = &'a T>,
    columns: &[Column<'_, T>],
) -> String {
    let mut rows = vec![columns.iter().map(|(title, _)| title.to_string()).collect()];
    for item in items {
        rows.push(columns.iter().map(|(_, cell)| cell(item)).collect());
    }
    pontoon_term::table(&rows)
}
