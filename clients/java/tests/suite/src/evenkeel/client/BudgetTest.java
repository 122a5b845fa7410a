package evenkeel.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import org.junit.jupiter.api.Test;

/** The rule for overload. It is in the client's package, because the budget is not public. */
class BudgetTest {
  /** A request that counts as 8 KiB. */
  private static final int BYTES = 7 << 10;

  private static final int UNLIMITED = 10_000;

  private final Budget budget = new Budget();

  @Test
  void thereIsNoLimitWithoutOverload() {
    assertEquals(UNLIMITED, capacity(0));
  }

  @Test
  void attemptsThatWereInFlightTogetherHalveOnce() {
    begin(100);
    assertTrue(budget.halve(0, 5));
    assertFalse(budget.halve(4, 6));
    end(100, false);
    assertEquals(50, capacity(6));
  }

  @Test
  void aLaterAttemptHalvesTheLesserOfBudgetAndBytesInFlight() {
    begin(100);
    budget.halve(0, 5);
    assertTrue(budget.halve(6, 7));
    end(100, false);
    assertEquals(25, capacity(7));
    begin(20);
    assertTrue(budget.halve(8, 9));
    end(20, false);
    assertEquals(10, capacity(9));
  }

  @Test
  void sixtyFourKibibytesAreAlwaysAllowed() {
    begin(8);
    assertFalse(budget.halve(0, 5));
    begin(1);
    assertTrue(budget.halve(0, 5));
    end(9, false);
    assertEquals(8, capacity(5));
  }

  @Test
  void aRequestAboveTheBudgetGoesAlone() {
    begin(9);
    budget.halve(0, 5);
    end(9, false);
    assertTrue(budget.admits(5));
    budget.begin(1 << 20);
    assertFalse(budget.admits(5));
  }

  @Test
  void aSuccessAddsAnEighth() {
    begin(80);
    budget.halve(0, 5);
    end(80, true);
    assertEquals(40 + 10, capacity(5));
  }

  @Test
  void theLimitIsLiftedAndForgotten() {
    begin(20);
    budget.halve(0, 5);
    end(20, false);
    assertEquals(10, capacity(10_004));
    assertEquals(UNLIMITED, capacity(10_005));
    begin(100);
    budget.halve(10_005, 10_006);
    end(100, false);
    assertEquals(50, capacity(10_006));
  }

  @Test
  void aRequestIsTooLateAfterHalfOfItsTime() {
    assertEquals(8_500, Time.tooLate(1_000, 16_000));
    assertEquals(1_001, Time.tooLate(1_000, 1_001));
  }

  /** How many more attempts may begin. */
  private int capacity(long now) {
    int count = 0;
    for (; count < UNLIMITED && budget.admits(now); count++) {
      budget.begin(BYTES);
    }
    end(count, false);
    return count;
  }

  private void begin(int attempts) {
    for (int i = 0; i < attempts; i++) {
      budget.begin(BYTES);
    }
  }

  private void end(int attempts, boolean hasSucceeded) {
    for (int i = 0; i < attempts; i++) {
      budget.end(BYTES, hasSucceeded);
    }
  }
}
