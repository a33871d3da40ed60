//! The syntax and meaning of paths.

use super::*;
use crate::{Path, fuzz};

const PATHS: &str = r#"
    $.a[-1] => [4]
    $.a[-9] => []
    $.a[99999999999999999999] => []
    $.a[1:-1] => [1,2,3]
    $.a[::2] => [0,2,4]
    $.a[ 3, 0, 3: ] => [3,0,3,4]
    $..n => [1,2.0,3]
    $.["b"][0]['n', "s"] => [1,"Ab1"]
    $["x\u0020y"] => [2]
    $.x y => [2]
    $["\ud83d\ude00"] => [5]
    $ref => 6
    b[1].n => 2.0
    $.a[?(@>1&&@<=3||@==0)] => [0,2,3]
    $.a[?!(@ != 4)] => [4]
    $.b[?(@.n == $['x y'])].s => ["cd"]
    $.b[?(@.p)].n => [2.0]
    $.b[?(@.s >= 'b')].n => [2.0]
    $.b[?(@ == {"n":3.0})].n => [3]
    $.b[?(@.s =~ "(?i)^ab\d")].n => [1]
    $.b[?(@.s =~ @.p)].n => [2.0]
    $[?(@[?(@.n > 2)])][0].n => [1]
"#;

#[test]
fn paths_select_values() {
    let mut host = host_with(
        r#"{"a":[0,1,2,3,4],"b":[{"n":1,"s":"Ab1"},{"n":2.0,"s":"cd","p":"d$"},{"n":3}],
            "x y":2,"😀":5,"$ref":6}"#,
    );
    for (path, expected) in cases(PATHS) {
        let reply = call(&mut host, Proto::Resp2, &["get", "k", path]);
        assert_eq!(reply, format!("\"{expected}\""), "{path}");
        for len in 0..=path.len() {
            fuzz::path(&path.as_bytes()[..len]);
        }
    }
}

#[test]
fn malformed_paths_are_refused() {
    let paths = r#" $. $.. $[ $[] $[a] $[-] $[0]x $['a $[::0] $[?(@>)] $[?@=~'('] $["\ud83d"]"#;
    for path in paths.split(' ') {
        assert!(Path::parse(path.as_bytes()).is_err(), "{path}");
    }
    assert!(Path::parse(b"$.\xff").is_err());
}
