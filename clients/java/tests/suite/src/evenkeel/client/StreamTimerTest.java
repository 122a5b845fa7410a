package evenkeel.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import evenkeel.client.StreamTimer.Due;
import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;

/** The rules for a stream's silence and age, with the time given. */
class StreamTimerTest {
  private final StreamTimer timer = new StreamTimer(0);
  private long now;

  @Test
  void aStreamFailsUnlessItOpensWithinASecond() {
    timer.sent(now);
    assertEquals(List.of("FAIL at 1000"), runUntil(1_000));
  }

  @Test
  void silenceGetsOneCheckAndThenRetiresTheStream() {
    timer.received(now, false);
    runUntil(100);
    timer.sent(now);
    assertEquals(List.of("CHECK at 350"), runUntil(350));
    timer.sent(now);
    assertEquals(List.of("RETIRE at 600"), runUntil(600));
  }

  @Test
  void answeredChecksKeepAStreamWhoseAttemptsWait() {
    timer.received(now, true);
    for (long check = 250; check <= 2_000; check += 250) {
      assertEquals(List.of("CHECK at " + check), runUntil(check));
      timer.received(now, true);
    }
  }

  @Test
  void aStreamThatOwesNothingIsIdleAndNotSilent() {
    timer.received(now, false);
    runUntil(500);
    timer.requestEnded(now);
    assertEquals(List.of(), runUntil(1_475));
    assertFalse(timer.isIdle(now));
    runUntil(1_500);
    assertTrue(timer.isIdle(now));
  }

  @Test
  void aStallOfTheLoopFailsAndRetiresNothing() {
    timer.sent(now);
    now += 5_000;
    assertEquals(Due.NOTHING, timer.tick(now));
    timer.received(now, true);
    now += 5_000;
    assertEquals(Due.NOTHING, timer.tick(now));
  }

  @Test
  void aStreamIsOldTenToTwentySecondsAfterItOpened() {
    assertFalse(timer.isOld(60_000));
    timer.received(500, false);
    timer.received(10_000, false);
    assertFalse(timer.isOld(10_499));
    assertTrue(timer.isOld(20_500));
  }

  /** Ticks on time, and returns what became due. */
  private List<String> runUntil(long end) {
    List<String> events = new ArrayList<>();
    while (now < end) {
      now += StreamTimer.TICK_MILLIS;
      Due due = timer.tick(now);
      if (due != Due.NOTHING) {
        events.add(due + " at " + now);
      }
    }
    return events;
  }
}
