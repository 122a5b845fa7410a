//! Batches that move amounts between co-located accounts. They apply all or none, so a book always sums to zero.

use evenkeel_client::{ClientError, Expect, Operation};

use crate::chaos::caller::Caller;

pub const PREFIX: &str = "ledger/";
const BOOKS: u32 = 8;
const PAUSE_MS: u64 = 60;

pub async fn run(caller: Caller) {
    caller.site.colocate(PREFIX).await;
    futures::join!(keep_books(caller.another()), keep_books(caller));
}

async fn keep_books(caller: Caller) {
    while caller.goes_on_after(PAUSE_MS).await {
        let (book, amount) = (rand::random_range(0..BOOKS), rand::random_range(1..100));
        let key = |account: &str| format!("{PREFIX}{book}/{account}");
        let add = |account, amount| Operation::increment(key(account), amount, None);
        if rand::random_ratio(1, 4) {
            let unbalanced = [add("a", amount), Operation::check(key("nobody"), Expect::Present)];
            let written = caller.client.write(unbalanced).await;
            let answer = caller.answer_or_refusal(written, ClientError::is_precondition_failed);
            assert!(answer.is_none_or(|written| written.is_err()), "book {book}: a false check has passed");
            continue;
        }
        let transfer = [add("a", -2 * amount), add("b", amount), add("c", amount)];
        if let Some(written) = caller.answer(caller.client.write(transfer).await) {
            let balances: Vec<i64> = written.results.iter().map(|result| result.value.unwrap()).collect();
            assert_eq!(balances.iter().sum::<i64>(), 0, "book {book} has {balances:?}");
            caller.progressed();
        }
    }
}
