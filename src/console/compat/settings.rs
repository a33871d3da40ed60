//! The released form of the settings that the console offers.

const COUNT: usize = pontoon_settings::SETTINGS.len();

/// A setting that the console offers.
pub struct Setting {
    /// The name, as in CONFIG GET.
    pub name: &'static str,
    /// A description for users.
    pub about: &'static str,
    /// The valid values; empty if the value is free text or a number.
    pub choices: &'static [&'static str],
}

/// The settings that the console offers.
pub const SETTINGS: &[Setting] = &{
    let mut all = [const { released(0) }; COUNT];
    let mut index = 0;
    while index < COUNT {
        all[index] = released(index);
        index += 1;
    }
    all
};

const fn released(index: usize) -> Setting {
    let current = &pontoon_settings::SETTINGS[index];
    Setting {
        name: current.name,
        about: current.about,
        choices: current.kind.choices(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_released_settings_are_the_current_ones() {
        let released = SETTINGS.iter().map(|s| (s.name, s.about, s.choices));
        let current = pontoon_settings::SETTINGS.iter();
        assert!(released.eq(current.map(|s| (s.name, s.about, s.kind.choices()))));
    }
}
