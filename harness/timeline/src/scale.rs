//! Chooses and formats the tick values of axes.

/// About `count` ticks from `from` to `to`, at multiples of 1, 2 or 5 times a power of ten, formatted with as many
/// digits as they need.
pub(crate) fn round_steps(from: f64, to: f64, count: f64) -> Vec<(f64, String)> {
    let rough = (to - from) / count;
    if !rough.is_finite() || rough <= 0.0 {
        return vec![(from, written(from, 3))];
    }
    let power = 10_f64.powf(rough.log10().floor());
    let factor = [1.0, 2.0, 5.0, 10.0].into_iter();
    let mut steps = factor.map(|factor| factor * power);
    let step = steps.find(|step| *step >= rough).unwrap_or(rough);
    let whole = |size: f64| (size - size.round()).abs() < 1e-6;
    let digits = (0..9).find(|digits| whole(step * 10_f64.powi(*digits)));
    let digits = digits.and_then(|digits| usize::try_from(digits).ok());
    let mut figures = Vec::new();
    let mut figure = (from / step).ceil() * step;
    while figure <= to + step * 1e-6 {
        figures.push((figure, written(figure, digits.unwrap_or(9))));
        figure += step;
    }
    figures
}

fn written(figure: f64, digits: usize) -> String {
    // Accumulated rounding errors would otherwise print as negative zero.
    let figure = if figure.abs() < 1e-12 { 0.0 } else { figure };
    format!("{figure:.digits$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(from: f64, to: f64) -> Vec<String> {
        let steps = round_steps(from, to, 5.0);
        steps.into_iter().map(|(_, text)| text).collect()
    }

    #[test]
    fn steps_are_round_and_inside() {
        assert_eq!(texts(0.0, 10.0), ["0", "2", "4", "6", "8", "10"]);
        assert_eq!(texts(-0.3, 0.31), ["-0.2", "0.0", "0.2"]);
        assert_eq!(texts(7.0, 7.0), ["7.000"]);
    }
}
