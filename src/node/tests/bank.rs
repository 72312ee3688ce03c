//! Runs the bank's simulation with the other tests. Marking the example itself as a test would keep
//! Cargo from building the program, which the client tests run.

#[expect(dead_code, reason = "only the program uses the router")]
#[path = "../examples/bank.rs"]
mod bank;
