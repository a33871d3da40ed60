//! Compares random edits with the same edits of a plain tree.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::fuzz::check_document;

#[derive(Clone)]
enum Tree {
    Int(i64),
    String(String),
    Array(Vec<Tree>),
    Object(Vec<(String, Tree)>),
}

impl Tree {
    fn random(rng: &mut StdRng, len_max: usize) -> Tree {
        let len = rng.random_range(0..=len_max);
        match rng.random_range(0..4) {
            0 => Tree::Int(rng.random::<i64>() >> rng.random_range(2..64)),
            1 => Tree::String(random_string(rng)),
            2 => Tree::array(rng, len, len_max / 8),
            _ => Tree::object(rng, len, len_max / 8),
        }
    }

    fn array(rng: &mut StdRng, len: usize, inner_len_max: usize) -> Tree {
        Tree::Array((0..len).map(|_| Tree::random(rng, inner_len_max)).collect())
    }

    fn object(rng: &mut StdRng, len: usize, inner_len_max: usize) -> Tree {
        Tree::Object(
            (0..len)
                .map(|_| (random_name(rng), Tree::random(rng, inner_len_max)))
                .collect(),
        )
    }

    fn text(&self) -> String {
        match self {
            Tree::Int(value) => value.to_string(),
            Tree::String(string) => format!("\"{string}\""),
            Tree::Array(items) => format!("[{}]", join(items.len(), |index| items[index].text())),
            Tree::Object(members) => {
                let member =
                    |index: usize| format!("\"{}\":{}", members[index].0, members[index].1.text());
                format!("{{{}}}", join(members.len(), member))
            }
        }
    }

    /// Edits this value or one below it, and returns the equivalent command.
    fn edit(&mut self, rng: &mut StdRng, path: &str) -> String {
        match self {
            Tree::Int(value) => {
                *value += 100;
                format!("numincrby k {path} 100")
            }
            Tree::String(string) => {
                let suffix = random_string(rng);
                string.push_str(&suffix);
                format!("strappend k {path} \"{suffix}\"")
            }
            Tree::Array(items) => edit_array(items, rng, path),
            Tree::Object(members) => edit_object(members, rng, path),
        }
    }
}

fn random_string(rng: &mut StdRng) -> String {
    let lengths = if rng.random_ratio(1, 6) {
        100..170
    } else {
        0..9
    };
    rng.random_range('a'..='z')
        .to_string()
        .repeat(rng.random_range(lengths))
}

fn random_name(rng: &mut StdRng) -> String {
    format!("{}{:x}", random_string(rng), rng.random::<u64>())
}

fn edit_array(items: &mut Vec<Tree>, rng: &mut StdRng, path: &str) -> String {
    let len = items.len();
    let index = rng.random_range(0..=len);
    let end = len.min(index + rng.random_range(1..40));
    let value = Tree::random(rng, 10);
    let text = value.text();

    match if index == len {
        0
    } else {
        rng.random_range(0..10)
    } {
        0 | 1 => {
            let count = [1, 2, 60][rng.random_range(0..3)];
            items.splice(index..index, vec![value; count]);
            format!("arrinsert k {path} {index} {}", vec![text; count].join(" "))
        }
        2 => {
            items.remove(index);
            format!("arrpop k {path} {index}")
        }
        3 => {
            items.drain(index..end);
            format!("del k {path}[{index}:{end},{index}]")
        }
        4 => {
            items[index..end].fill(value);
            format!("set k {path}[{index}:{end}] {text}")
        }
        5 => {
            let margin = index / 30;
            items.truncate(len - margin);
            items.drain(..margin);
            format!("arrtrim k {path} {margin} -{}", margin + 1)
        }
        _ => items[index].edit(rng, &format!("{path}[{index}]")),
    }
}

fn edit_object(members: &mut Vec<(String, Tree)>, rng: &mut StdRng, path: &str) -> String {
    let index = rng.random_range(0..=members.len());
    let name = random_name(rng);
    let value = Tree::random(rng, 30);
    let text = value.text();

    match if index == members.len() {
        0
    } else {
        rng.random_range(0..10)
    } {
        0..=2 => {
            members.push((name.clone(), value));
            format!("set k {path}.{name} {text}")
        }
        3 => format!("del k {path}.{}", members.remove(index).0),
        4 => {
            members[index].1 = value;
            format!("set k {path}.{} {text}", members[index].0)
        }
        5 => {
            let removed = members.drain(index..index + (members.len() - index) / 10);
            let nulls: String = removed
                .map(|(name, _)| format!("\"{name}\":null,"))
                .collect();
            members.push((name.clone(), value));
            format!("merge k {path} {{{nulls}\"{name}\":{text}}}")
        }
        _ => {
            let (name, child) = &mut members[index];
            child.edit(rng, &format!("{path}.{name}"))
        }
    }
}

#[test]
fn random_edits_match_a_plain_tree() {
    for seed in 0..12 {
        let rng = &mut StdRng::seed_from_u64(seed as u64);
        let build = [Tree::array, Tree::object][seed % 2];
        let mut tree = build(rng, [0, 40, 5000][seed % 3], 1);
        let host = &mut host_with(&tree.text());

        for step in 1..=400 {
            let line = tree.edit(rng, "$");
            let reply = run(host, &line);
            assert!(!is_error(&reply), "seed {seed}: {line}: {reply}");
            if step < 5 || step % 50 == 0 {
                let expected = format!("\"{}\"", tree.text());
                assert!(run(host, "get k") == expected, "seed {seed}, step {step}");
                check_document(stored(host));
            }
        }
    }
}
