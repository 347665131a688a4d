//! `cargo run --release -p model -- [--config NAME] [--mutant NAME | --mutants] [--depth N]`
//!
//! Checks one configuration or all, and prints statistics and any counterexample. Exits with status
//! 1 if a property fails or an expected state is never reached.

use std::process::ExitCode;
use std::sync::Mutex;

use ::model::{CONFIGS, Config, Mutant, Outcome, config, each, expected, run};

const USAGE: &str = "usage: model [--config NAME] [--mutant NAME | --mutants] [--depth N] [--list]";

struct Args {
    configs: Vec<Config>,
    mutants: Vec<Mutant>,
    depth: Option<usize>,
}

fn parse() -> Result<Option<Args>, String> {
    let mut args = Args {
        configs: CONFIGS.to_vec(),
        mutants: Vec::new(),
        depth: None,
    };
    let mut given = std::env::args().skip(1);
    while let Some(arg) = given.next() {
        let mut value = || given.next().ok_or(format!("{arg} needs a value"));
        let number = |text: String| {
            text.parse::<usize>()
                .map_err(|_| format!("{text} is not a number"))
        };
        match arg.as_str() {
            "--config" => {
                let name = value()?;
                args.configs = vec![config(&name).ok_or(format!("no configuration {name}"))?];
            }
            "--mutant" => {
                let name = value()?;
                let named = |m: &&Mutant| format!("{m:?}").eq_ignore_ascii_case(&name);
                args.mutants.push(
                    *Mutant::ALL
                        .iter()
                        .find(named)
                        .ok_or(format!("no mutant {name}"))?,
                );
            }
            "--mutants" => args.mutants = Mutant::ALL.to_vec(),
            "--depth" => args.depth = Some(number(value()?)?),
            "--list" => {
                for c in CONFIGS.iter() {
                    println!("{:4} {}", c.name, c.about);
                }
                for m in Mutant::ALL.iter() {
                    println!("{:26} {}", format!("{m:?}"), m.about());
                }
                return Ok(None);
            }
            _ => return Err(format!("unknown argument {arg}")),
        }
    }
    Ok(Some(args))
}

fn report(name: &str, outcome: &Outcome) {
    println!(
        "{name}: {} states ({} generated), depth {}, {:.1} s, {}",
        outcome.states,
        outcome.generated,
        outcome.depth,
        outcome.time.as_secs_f64(),
        if outcome.exhausted {
            "exhausted"
        } else {
            "not exhausted"
        },
    );
}

fn print_broken(outcome: &Outcome) {
    for (property, trace) in &outcome.broken {
        println!("  broken: {property}");
        for (i, action) in trace.actions.iter().enumerate() {
            println!("  {:3} {action:?}", i + 1);
        }
        println!("      {:?}", trace.last);
    }
    for name in outcome.unreached.iter() {
        println!("  not reached: {name}");
    }
}

fn main() -> ExitCode {
    let args = match parse() {
        Ok(Some(args)) => args,
        Ok(None) => return ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("model: {error}\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    // The lock also serialises output.
    let good = Mutex::new(true);
    let print = || good.lock().expect("not poisoned");
    if args.mutants.is_empty() {
        each(&args.configs, |config| {
            let outcome = run(config, args.depth);
            let mut good = print();
            report(config.name, &outcome);
            print_broken(&outcome);
            *good &= outcome.broken.is_empty() && outcome.unreached.is_empty();
        });
    }
    each(&args.mutants, |mutant| {
        // A configuration that misses the fault is explored to its end, which is slow.
        let mut configs: Vec<_> = args.configs.iter().collect();
        configs.sort_by_key(|config| config.name != expected(*mutant).0);
        for config in configs {
            let outcome = run(
                &Config {
                    mutant: Some(*mutant),
                    ..*config
                },
                args.depth,
            );
            if outcome.broken.is_empty() && args.mutants.len() > 1 {
                continue;
            }
            let _printing = print();
            report(&format!("{mutant:?} in {}", config.name), &outcome);
            if args.mutants.len() == 1 {
                print_broken(&outcome);
            } else {
                let broken = outcome.broken.iter();
                for (property, t) in broken {
                    println!("  {property}, after {} steps", t.actions.len());
                }
            }
            if !outcome.broken.is_empty() {
                return;
            }
        }
        let mut good = print();
        println!("{mutant:?}: not found");
        *good = false;
    });
    if *print() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
