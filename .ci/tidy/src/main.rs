//! Rejects the habits in `CONTRIBUTING.md` that a program can find, in the code of the product.
//!
//! Tests are exempt: the folders `tests`, the files `tests.rs`, and items under `#[cfg(test)]`. The
//! arguments of macros are not examined.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Expr, Pat, Stmt};

/// A function of this many lines has several steps.
const PARAGRAPH_LINES_MAX: usize = 30;

/// The findings in one file, each with its line.
struct Findings<'a> {
    lines: Vec<&'a str>,
    found: Vec<(usize, &'static str)>,
}

impl Findings<'_> {
    fn report(&mut self, place: &impl Spanned, advice: &'static str) {
        self.found.push((place.span().start().line, advice));
    }

    fn check_function(
        &mut self,
        visibility: &syn::Visibility,
        sig: &syn::Signature,
        body: &syn::Block,
    ) {
        let lines = &self.lines[sig.span().start().line - 1..body.span().end().line];
        let has_paragraphs = lines.iter().any(|line| line.is_empty());
        if lines.len() >= PARAGRAPH_LINES_MAX && !has_paragraphs && !is_table(body) {
            self.report(sig, "separate the steps of this function with blank lines");
        }

        if matches!(visibility, syn::Visibility::Public(_)) && returns_string_error(sig) {
            self.report(sig, "give this public function a typed error instead of a String");
        }
    }
}

impl<'ast> Visit<'ast> for Findings<'_> {
    fn visit_item(&mut self, item: &'ast syn::Item) {
        let attributes = match item {
            syn::Item::Mod(module) => &module.attrs[..],
            syn::Item::Fn(function) => &function.attrs,
            syn::Item::Impl(block) => &block.attrs,
            _ => &[],
        };
        if !attributes.iter().any(is_for_tests) {
            visit::visit_item(self, item);
        }
    }

    fn visit_item_fn(&mut self, function: &'ast syn::ItemFn) {
        self.check_function(&function.vis, &function.sig, &function.block);
        visit::visit_item_fn(self, function);
    }

    fn visit_impl_item_fn(&mut self, function: &'ast syn::ImplItemFn) {
        self.check_function(&function.vis, &function.sig, &function.block);
        visit::visit_impl_item_fn(self, function);
    }

    fn visit_local(&mut self, local: &'ast syn::Local) {
        let pattern = match &local.pat {
            Pat::Type(typed) => &*typed.pat,
            pattern => pattern,
        };
        if let (Pat::Tuple(_), Some(init)) = (pattern, &local.init)
            && matches!(*init.expr, Expr::Tuple(_))
            && init.diverge.is_none()
        {
            self.report(local, "bind one value with each `let`");
        }
        visit::visit_local(self, local);
    }

    fn visit_expr_assign(&mut self, assignment: &'ast syn::ExprAssign) {
        if let (Expr::Tuple(_), Expr::Tuple(_)) = (&*assignment.left, &*assignment.right) {
            self.report(assignment, "assign one value with each statement");
        }
        visit::visit_expr_assign(self, assignment);
    }

    fn visit_expr_match(&mut self, expression: &'ast syn::ExprMatch) {
        let is_unit = matches!(&*expression.expr, Expr::Tuple(tuple) if tuple.elems.is_empty());
        let is_bool = |arm: &syn::Arm| {
            matches!(&arm.pat, Pat::Lit(syn::ExprLit { lit: syn::Lit::Bool(_), .. }))
        };
        if is_unit || expression.arms.iter().any(is_bool) {
            self.report(expression, "write `if` instead of a `match` on a bool or on `()`");
        }
        visit::visit_expr_match(self, expression);
    }

    fn visit_pat_ident(&mut self, name: &'ast syn::PatIdent) {
        if name.ident == "it" {
            self.report(name, "give `it` a name that says what it is");
        }
        visit::visit_pat_ident(self, name);
    }
}

fn is_for_tests(attribute: &syn::Attribute) -> bool {
    let syn::Meta::List(list) = &attribute.meta else { return false };
    let condition = list.tokens.to_string();
    list.path.is_ident("cfg") && (condition == "test" || condition.starts_with("all (test"))
}

/// Whether a body is one `match`, structure or array, apart from its imports.
fn is_table(body: &syn::Block) -> bool {
    let mut statements = body.stmts.iter().filter(|statement| !matches!(statement, Stmt::Item(_)));
    let (Some(Stmt::Expr(only, _)), None) = (statements.next(), statements.next()) else {
        return false;
    };

    // The table may be wrapped, as in `Some(match ...)`.
    let inner = match only {
        Expr::Call(call) if call.args.len() == 1 => &call.args[0],
        only => only,
    };
    matches!(inner, Expr::Match(_) | Expr::Struct(_) | Expr::Array(_))
}

fn returns_string_error(sig: &syn::Signature) -> bool {
    let syn::ReturnType::Type(_, output) = &sig.output else { return false };
    let Some(result) = last_segment(output, "Result") else { return false };
    let syn::PathArguments::AngleBracketed(arguments) = &result.arguments else { return false };

    let error = arguments.args.iter().nth(1);
    matches!(error, Some(syn::GenericArgument::Type(error)) if last_segment(error, "String").is_some())
}

/// Returns the end of a type's path, if that is `name`.
fn last_segment<'a>(kind: &'a syn::Type, name: &str) -> Option<&'a syn::PathSegment> {
    let syn::Type::Path(path) = kind else { return None };
    path.path.segments.last().filter(|segment| segment.ident == name)
}

fn check(source: &str) -> syn::Result<Vec<(usize, &'static str)>> {
    let mut findings = Findings { lines: source.lines().collect(), found: Vec::new() };
    findings.visit_file(&syn::parse_file(source)?);
    Ok(findings.found)
}

/// Adds the Rust files at `path` to `files`, except tests.
fn collect(path: &Path, files: &mut Vec<PathBuf>) -> std::io::Result<()> {
    if path.file_stem().is_some_and(|name| name == "tests") {
        return Ok(());
    }

    if path.is_dir() {
        for entry in path.read_dir()? {
            collect(&entry?.path(), files)?;
        }
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        files.push(path.to_owned());
    }
    Ok(())
}

/// Checks the files and folders that the arguments name.
fn main() -> Result<ExitCode, Box<dyn std::error::Error>> {
    let mut files = Vec::new();
    for path in std::env::args().skip(1) {
        collect(path.as_ref(), &mut files)?;
    }
    files.sort();

    let mut code = ExitCode::SUCCESS;
    for file in files {
        let found = check(&std::fs::read_to_string(&file)?);
        for (line, advice) in found.map_err(|error| format!("{}: {error}", file.display()))? {
            println!("{}:{line}: {advice}", file.display());
            code = ExitCode::FAILURE;
        }
    }
    Ok(code)
}

#[cfg(test)]
mod tests {
    use super::check;

    #[test]
    fn each_habit_is_found_and_its_exceptions_are_not() {
        let steps = "step();\n".repeat(30);
        let arms = "1 => 2,\n".repeat(30);
        for (source, expected) in [
            ("fn f() { let (a, b) = (1, 2); }", 1),
            ("fn f() { let (a, b) = pair(); let (Some(c), 1) = (a, b) else { return }; }", 0),
            ("fn f() { (a, b.c) = (1, 2); run(|| (a, b) = (1, 2)); (a, b) = pair(); }", 2),
            ("fn f() { match a { true => 1, false => 2 }; match () { () => 1 } }", 2),
            ("fn f() { all.map(|it| it); all.map(|(_, it)| it); }", 2),
            (&format!("fn f() {{\n{steps}}}"), 1),
            (&format!("fn f() {{\n{steps}\nlast() }}"), 0),
            (&format!("fn f() {{ Some(match a {{\n{arms}}}) }}"), 0),
            ("pub fn f() -> Result<(), String> {} pub(crate) fn g() -> Result<(), String> {}", 1),
            ("#[cfg(test)] mod tests { fn f() { let (a, b) = (1, 2); } }", 0),
        ] {
            assert_eq!(check(source).unwrap().len(), expected, "{source}");
        }
    }
}
