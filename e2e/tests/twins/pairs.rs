//! Finds a few rows that together contain every pair of values (a covering array).

use anyhow::{Result, bail};
use fastrand::Rng;

/// The search gives up after this many steps. It usually needs a few hundred.
const MAX_STEPS: usize = 50_000;
/// One step in this many is accepted although it loses pairs, so that the search can leave a dead end.
const SETBACK_ODDS: usize = 200;
/// A combination counts as impossible if none of this many random rows around it is valid.
const VALIDITY_TRIALS: usize = 300;

/// The index of a value in each dimension.
pub(super) type Row = Vec<usize>;
/// Some dimensions, each with the index of a value.
pub(super) type Combination = Vec<(usize, usize)>;

pub(super) struct Space<'a> {
    /// The number of values in each dimension.
    pub(super) sizes: Vec<usize>,
    pub(super) is_valid: &'a dyn Fn(&Row) -> bool,
    /// Whether a row says nothing about a combination, although it contains it.
    pub(super) masks: &'a dyn Fn(&Row, &Combination) -> bool,
}

impl Space<'_> {
    /// All pairs of values from different dimensions.
    pub(super) fn pairs(&self) -> Vec<Combination> {
        let values: Vec<_> = (self.sizes.iter().enumerate())
            .flat_map(|(dimension, size)| (0..*size).map(move |value| (dimension, value)))
            .collect();

        let mut pairs = Vec::new();
        for first in &values {
            let later = values.iter().filter(|second| second.0 > first.0);
            pairs.extend(later.map(|second| vec![*first, *second]));
        }
        pairs
    }

    /// Returns `row_count` valid rows that cover all possible combinations in `required`.
    pub(super) fn cover(&self, mut required: Vec<Combination>, row_count: usize, seed: u64) -> Result<Vec<Row>> {
        let mut rng = Rng::with_seed(seed);
        required.retain(|combination| self.random_row(combination, &mut rng).is_some());
        let mut rows: Vec<Row> = (0..row_count)
            .filter_map(|_| self.random_row(&Combination::new(), &mut rng))
            .collect();
        let count_rows = |combination| rows.iter().filter(|row| self.covers(row, combination)).count();
        let mut counts: Vec<usize> = required.iter().map(count_rows).collect();

        for _ in 0..MAX_STEPS {
            let missing: Vec<_> = required.iter().zip(&counts).filter(|(_, count)| **count == 0).collect();
            let Some((wanted, _)) = rng.choice(&missing) else {
                return Ok(rows);
            };

            let index = rng.usize(..rows.len());
            let Some(changed) = self.change_row(&rows[index], wanted, &mut rng) else {
                continue;
            };
            let new_counts: Vec<usize> = (required.iter().zip(&counts))
                .map(|(it, count)| {
                    count + usize::from(self.covers(&changed, it)) - usize::from(self.covers(&rows[index], it))
                })
                .collect();

            let still_missing = new_counts.iter().filter(|count| **count == 0).count();
            if still_missing <= missing.len() || rng.usize(..SETBACK_ODDS) == 0 {
                (rows[index], counts) = (changed, new_counts);
            }
        }
        bail!("{row_count} rows can't cover all pairs: add one")
    }

    fn covers(&self, row: &Row, combination: &Combination) -> bool {
        combination.iter().all(|(dimension, value)| row[*dimension] == *value) && !(self.masks)(row, combination)
    }

    fn random_row(&self, combination: &Combination, rng: &mut Rng) -> Option<Row> {
        (0..VALIDITY_TRIALS).find_map(|_| {
            let row = self.sizes.iter().map(|size| rng.usize(..*size)).collect();
            self.insert(row, combination)
        })
    }

    /// Makes a row cover a combination. If that isn't valid, changes one more value.
    fn change_row(&self, row: &Row, combination: &Combination, rng: &mut Rng) -> Option<Row> {
        self.insert(row.clone(), combination).or_else(|| {
            let (mut row, dimension) = (row.clone(), rng.usize(..row.len()));
            row[dimension] = rng.usize(..self.sizes[dimension]);
            self.insert(row, combination)
        })
    }

    fn insert(&self, mut row: Row, combination: &Combination) -> Option<Row> {
        for (dimension, value) in combination {
            row[*dimension] = *value;
        }
        ((self.is_valid)(&row) && self.covers(&row, combination)).then_some(row)
    }
}

#[test]
fn rows_cover_all_valid_pairs_or_the_search_fails() -> Result<()> {
    let space = Space {
        sizes: vec![3, 3, 2, 2],
        is_valid: &|row| row[2] == 0 || row[3] == 0,
        masks: &|_, _| false,
    };
    let rows = space.cover(space.pairs(), 9, 1)?;

    let is_missing = |pair: &Combination| !rows.iter().any(|row| space.covers(row, pair));
    let missing: Vec<_> = space.pairs().into_iter().filter(is_missing).collect();
    assert_eq!(missing, [[(2, 1), (3, 1)]]);
    assert!(space.cover(space.pairs(), 8, 1).is_err());
    Ok(())
}
