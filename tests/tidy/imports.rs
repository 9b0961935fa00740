//! Which modules of its own crate a source names.

use super::tree::{code_lines, without_tests};

/// The module that the file at `path` below `src` is, such as `["node", "lease"]`.
pub fn module_of<'a>(src: &str, path: &'a str) -> Vec<&'a str> {
    let names = path[src.len()..].trim_end_matches(".rs").split('/');
    names.filter(|name| !matches!(*name, "mod" | "lib" | "main")).collect()
}

/// Every path in `text` that begins with `crate` or `super`, from the root of the crate. `module` is the file's own.
pub fn named(module: &[&str], text: &str) -> Vec<Vec<String>> {
    let code: Vec<&str> = code_lines(without_tests(text)).map(|(_, line)| line).collect();
    let code = code.join(" ");
    let in_path = |c: char| c.is_alphanumeric() || "_:".contains(c);
    let starts = code.match_indices("crate::").chain(code.match_indices("super::")).map(|(at, _)| at);
    let paths = starts.filter(|at| !code[..*at].ends_with(in_path)).flat_map(|at| flattened(&code[at..]));
    let from_root = |path: String| {
        let mut names: Vec<String> = module.iter().map(ToString::to_string).collect();
        for name in path.split("::") {
            match name {
                "crate" => names.clear(),
                "super" => drop(names.pop()),
                "self" | "" => {}
                name => names.push(name.to_owned()),
            }
        }
        names
    };
    paths.map(from_root).collect()
}

/// The paths that `code` begins with: `a::{b, c::d}` is `a::b` and `a::c::d`.
fn flattened(code: &str) -> Vec<String> {
    let code = code.trim_start();
    let (path, rest) = code.split_at(code.find(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).unwrap_or(0));
    if !path.ends_with("::") || !rest.starts_with('{') {
        return vec![path.to_owned()];
    }
    let (mut depth, mut paths) = (0, Vec::new());
    for (at, c) in rest.char_indices() {
        depth += i32::from(c == '{') - i32::from(c == '}');
        if depth == 0 {
            break;
        }
        if depth == 1 && "{,".contains(c) {
            let tails = flattened(&rest[at + 1..]).into_iter().filter(|tail| !tail.is_empty());
            paths.extend(tails.map(|tail| format!("{path}{tail}")));
        }
    }
    paths
}
