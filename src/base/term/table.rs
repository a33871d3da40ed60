//! Aligned tables of text.

use comfy_table::{Table, presets};

/// Formats rows as left-aligned columns, two spaces apart. Cells are not wrapped to the terminal.
pub fn table(rows: &[Vec<String>]) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).add_rows(rows);
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt()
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

    #[test]
    fn a_table_without_rows_is_empty() {
        assert_eq!(table(&[]), "");
    }
}
