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
    assertEquals(List.of("FAIL at 1000"), runUntil(1_000));
  }

  @Test
  void silenceCountsFromTheFirstRequestWithoutAResult() {
    timer.opened(now);
    runUntil(100);
    timer.sent(now);
    runUntil(350);
    timer.sent(now);
    assertEquals(List.of("RETIRE at 600"), runUntil(600));
  }

  @Test
  void aSlowRequestCostsNoStreamWhileLaterOnesHaveResults() {
    timer.opened(now);
    timer.sent(now);
    assertEquals(List.of(), runUntil(475));
    timer.endSilence();
    assertEquals(List.of(), runUntil(2_000));
  }

  @Test
  void aStreamThatOwesNothingIsIdleAndNotSilent() {
    timer.opened(now);
    runUntil(500);
    timer.requestEnded(now);
    assertEquals(List.of(), runUntil(1_475));
    assertFalse(timer.isIdle(now));
    runUntil(1_500);
    assertTrue(timer.isIdle(now));
  }

  @Test
  void aStallOfTheLoopFailsAndRetiresNothing() {
    now += 5_000;
    assertEquals(Due.NOTHING, timer.tick(now));
    timer.opened(now);
    timer.sent(now);
    now += 5_000;
    assertEquals(Due.NOTHING, timer.tick(now));
  }

  @Test
  void aStreamIsOldTenToTwentySecondsAfterItOpened() {
    assertFalse(timer.isOld(60_000));
    timer.opened(500);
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
