//! Aligned tables of text.

/// Rows of text, aligned. The first is the header.
pub fn table(rows: &[Vec<String>]) -> String {
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let width = |c: usize| {
        rows.iter()
            .filter_map(|r| r.get(c))
            .map(|s| s.chars().count())
            .max()
            .unwrap_or(0)
    };
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let line = |row: &Vec<String>| {
        let cells: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(s, w)| format!("{s:<w$}"))
            .collect();
        cells.join("  ").trim_end().to_string()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn tables_are_aligned() {
        let rows = [
            ["node", "role", "x"],
            ["1", "primary", ""],
            ["22", "standby", "7"],
        ]
        .map(|row| row.map(String::from).to_vec());
        expect![[r#"
            node  role     x
            1     primary
            22    standby  7"#]]
        .assert_eq(&table(&rows));
    }
}
