package evenkeel.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;

/** How the loop takes very many calls at once, and hands out their results. */
class BurstsTest {
  @Test
  void aBacklogKeepsItsOrderAndYieldsAfterEachPortion() {
    Deque<Runnable> loop = new ArrayDeque<>();
    var backlog = new Backlog(loop::add);
    List<Integer> done = new ArrayList<>();
    List<Integer> all = IntStream.range(0, 3 * Backlog.PORTION).boxed().toList();
    all.forEach(number -> assertTrue(backlog.add(() -> done.add(number))));
    loop.add(() -> assertEquals(Backlog.PORTION, done.size()));
    while (!loop.isEmpty()) {
      loop.remove().run();
    }
    assertEquals(all, done);
  }

  @Test
  void aTaskIsRunOrRefusedWhenTheLoopEnds() {
    var backlog = new Backlog(_ -> {});
    List<String> done = new ArrayList<>();
    assertTrue(backlog.add(() -> done.add("before")));
    backlog.end();
    assertFalse(backlog.add(() -> done.add("after")));
    assertEquals(List.of("before"), done);
  }

  @Test
  void noCallbackWaitsForOneThatBlocksEvenAfterTheEnd() throws Exception {
    var callbacks = new Callbacks(Thread.ofPlatform().daemon().factory());
    var started = new CountDownLatch(50);
    var gate = new CompletableFuture<Void>();
    for (int count = 0; count < 50; count++) {
      callbacks.run(
          () -> {
            started.countDown();
            gate.join();
          });
    }
    callbacks.shutDown();
    started.await();
    assertTrue(gate.complete(null));
  }
}
