//! Compares the rules with their listings in `lbnodeagent/dataplane/golden`, so that a review shows each change of a rule.

use std::fmt::Write as _;
use std::path::Path;

use super::control_flow::{find_chain, longest_path};
use super::example_tables::list_variants;
use super::listing::TableListing;
use super::*;
use crate::dsr::chains::PriorityContent;

/// The most rules that may be listed with byte ranges or hexadecimal constants.
const MAX_RAW_RULES: usize = 20;

/// Lists everything that `base` lacks, or that differs from it.
fn list_changes(table: &TableListing, base: &TableListing) -> String {
    let mut text = String::new();
    for line in table
        .declarations
        .iter()
        .filter(|line| !base.declarations.contains(line))
    {
        writeln!(text, "{line}").unwrap();
    }
    for chain in table.chains.iter().filter(|chain| !base.chains.contains(chain)) {
        let parameter = match find_chain(&chain.name).priority_on_entry() {
            PriorityContent::Unspecified => String::new(),
            content => format!("({content:?})"),
        };
        writeln!(text, "\nchain {}{parameter}{}", chain.name, chain.hook).unwrap();
        for rule in &chain.rules {
            writeln!(text, "    {}", rule.text).unwrap();
        }
    }
    text
}

/// Replaces the encodings in `text` with their names. Returns the definitions of the names that it has used.
fn apply_names(text: &mut String, table: &TableListing, family: Family) -> BTreeSet<String> {
    let mut batch = NftBatch::new();
    let names = ChainWriter::new(OwnedTable::Dsr.in_family(family), &mut batch).write_named_expressions();
    let encodings = table.list_rules(&batch).into_iter().map(|rule| rule.text);
    let mut names: Vec<_> = names.into_iter().zip(encodings).collect();
    // A short key can be part of a longer one.
    names.sort_by_key(|(_, encoding)| std::cmp::Reverse(encoding.len()));

    let mut definitions = BTreeSet::new();
    for (name, encoding) in names.into_iter().filter(|(name, encoding)| name != encoding) {
        for end in [' ', ',', '\n'] {
            let pattern = format!(" {encoding}{end}");
            if text.contains(&pattern) {
                *text = text.replace(&pattern, &format!(" {name}{end}"));
                definitions.insert(format!("{name:<40} {encoding}\n"));
            }
        }
    }
    definitions
}

fn format_listing(family: Family) -> String {
    let variants = list_variants(family);
    let (usual, empty) = (&variants[0].1, TableListing::new(family));
    let mut text = String::new();
    for (index, (title, table)) in variants.iter().enumerate() {
        let changes = list_changes(table, if index == 0 { &empty } else { usual });
        write!(text, "\n# {title}\n{changes}").unwrap();
    }
    let definitions = String::from_iter(apply_names(&mut text, usual, family));

    let path = longest_path(usual);
    format!(
        "# The table purelb-flows. `make ruleset` generates this file, and dsr/nft/listing.rs explains its syntax.\n\
         # A chain's parentheses show what the priority field holds on entry. The last section defines the names.\n\
         # Size: {} sets, {} chains and {} rules. The longest path has {} chains:\n# {}\n{text}\n# Names\n{definitions}",
        usual
            .declarations
            .iter()
            .filter(|line| line.starts_with("set "))
            .count(),
        usual.chains.len(),
        usual.chains.iter().map(|chain| chain.rules.len()).sum::<usize>(),
        path.len(),
        path.join(" > "),
    )
}

#[test]
fn rules_match_golden_files() {
    for (family, name) in [(Family::V4, "dsr-ipv4.txt"), (Family::V6, "dsr-ipv6.txt")] {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("golden").join(name);
        let actual = format_listing(family);
        if std::env::var_os("UPDATE_GOLDEN").is_some() {
            std::fs::write(&path, &actual).unwrap();
        }

        let golden = std::fs::read_to_string(&path).unwrap();
        let first_difference = golden.lines().zip(actual.lines()).find(|(old, new)| old != new);
        assert!(
            golden == actual,
            "{name} is out of date: run `make ruleset`, and review the changes. The first is {first_difference:#?}"
        );
    }
}

#[test]
fn listing_has_few_raw_rules() {
    for family in [Family::V4, Family::V6] {
        let listing = format_listing(family);
        let rules = listing.lines().filter(|line| line.starts_with("    "));
        let raw: Vec<_> = rules.filter(|rule| rule.contains("0x") || rule.contains('[')).collect();
        assert!(raw.len() <= MAX_RAW_RULES, "add names to rules/names.rs: {raw:#?}");
    }
}
