package evenkeel.client;

import static org.junit.jupiter.api.Assertions.assertEquals;

import org.junit.jupiter.api.Test;

/** The clock of leases, with the system's clocks given. */
class LeaseClockTest {
  private long awake = 0;
  private long wall = 1_700_000_000_000L;
  private long uptime = 50_000;

  @Test
  void aSuspendCountsAndASetClockDoesNot() {
    var clock = new LeaseClock(() -> awake, () -> wall, () -> uptime);
    pass(1_000, 60_000);
    assertEquals(61_000, clock.now());
    for (long step : new long[] {3_600_000, -7_200_000}) {
      wall += step;
      assertEquals(61_000, clock.now());
    }
    pass(0, 5_000);
    assertEquals(66_000, clock.now());
  }

  @Test
  void withoutAnUptimeOnlyJumpsAheadCount() {
    var clock = new LeaseClock(() -> awake, () -> wall, () -> LeaseClock.UNKNOWN);
    wall -= 3_600_000;
    assertEquals(0, clock.now());
    pass(1_000, 60_000);
    assertEquals(61_000, clock.now());
  }

  private void pass(long running, long suspended) {
    awake += running;
    wall += running + suspended;
    uptime += running + suspended;
  }
}
