//! Turns the bounds on the sum of an add into comparisons of the value before it.
//!
//! "Add 7, up to 100" becomes "if the number is less than 94, add 7, else read the key".

use crate::failure::Error;
use crate::proto::etcdserverpb::{Compare, RangeRequest, TxnRequest};
use crate::proto::v1::AddRequest;

/// Returns a transaction that executes `add` if its sum lies within the inclusive bounds, and
/// otherwise reads the key.
pub(super) fn bounded_add(
    add: AddRequest,
    min: Option<i64>,
    max: Option<i64>,
) -> Result<TxnRequest, Error> {
    if let Some((min, max)) = min.zip(max)
        && min > max
    {
        let message = format!("the minimum {min} is greater than the maximum {max}");
        return Err(Error::Invalid { message });
    }

    // The comparisons are strict, and their operands may exceed 64 bits. Such a comparison holds
    // either for every value, and is left out, or for none, as it does with a clamped operand.
    let amount = i128::from(add.amount);
    let above = min.map(|min| i128::from(min) - amount - 1).filter(|it| *it >= i64::MIN.into());
    let below = max.map(|max| i128::from(max) - amount + 1).filter(|it| *it <= i64::MAX.into());

    let number = || Compare::number(&add.key);
    let mut request = TxnRequest::new();
    if let Some(above) = above {
        request = request.when(number().greater_than(above.try_into().unwrap_or(i64::MAX)));
    }
    if let Some(below) = below {
        request = request.when(number().less_than(below.try_into().unwrap_or(i64::MIN)));
    }
    if !request.compare.is_empty() {
        request = request.otherwise(RangeRequest::new(&add.key));
    }
    Ok(request.then(add))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::compare::{CompareResult, TargetUnion};

    /// Returns the numbers around zero and around both ends of the range, where sums overflow.
    fn edges() -> impl Iterator<Item = i64> + Clone {
        (-3..=3).flat_map(|offset| [0, i64::MIN].map(|edge: i64| edge.wrapping_add(offset)))
    }

    fn holds(compare: &Compare, value: i64) -> bool {
        match (compare.result(), &compare.target_union) {
            (CompareResult::Greater, Some(TargetUnion::Number(operand))) => value > *operand,
            (CompareResult::Less, Some(TargetUnion::Number(operand))) => value < *operand,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_add_runs_exactly_if_its_true_sum_is_within_the_bounds() {
        let bounds = || edges().map(Some).chain([None]);
        for (min, max) in bounds().flat_map(|min| bounds().map(move |max| (min, max))) {
            let allowed = min.map_or(i128::MIN, i128::from)..=max.map_or(i128::MAX, i128::from);
            for amount in edges() {
                let request = bounded_add(AddRequest::new("k", amount), min, max);
                assert_eq!(request.is_err(), allowed.is_empty(), "{allowed:?}");
                let Ok(request) = request else { continue };

                for value in edges() {
                    let runs = request.compare.iter().all(|compare| holds(compare, value));
                    let sum = i128::from(value) + i128::from(amount);
                    assert_eq!(runs, allowed.contains(&sum), "{value} + {amount} in {allowed:?}");
                    assert!(runs || request.failure == [RangeRequest::new("k").into()]);
                }
            }
        }
    }
}
