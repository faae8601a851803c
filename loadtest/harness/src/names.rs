//! Names of command-line choices. Reports and this program's other processes use the same names.

use clap::ValueEnum;

pub trait Named {
    fn name(&self) -> String;
}

impl<E: ValueEnum> Named for E {
    fn name(&self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }
}
