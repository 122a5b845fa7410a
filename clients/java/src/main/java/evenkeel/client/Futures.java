package evenkeel.client;

import static java.util.concurrent.CompletableFuture.failedFuture;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.function.Consumer;
import java.util.function.Supplier;
import java.util.stream.Stream;

/** Continuations of the futures that complete on the loop. */
final class Futures {
  static final System.Logger LOG = System.getLogger("evenkeel.client");

  private Futures() {}

  /** Ends a chain. An exception in either branch is a bug, and is logged. */
  static <T> void on(
      CompletableFuture<T> future, Consumer<T> succeeded, Consumer<EvenkeelException> failed) {
    var _ =
        future.whenComplete(
            (value, error) -> {
              try {
                if (error == null) {
                  succeeded.accept(value);
                } else {
                  failed.accept(cause(error));
                }
              } catch (RuntimeException | Error bug) {
                report(bug);
              }
            });
  }

  static void report(Throwable bug) {
    LOG.log(System.Logger.Level.ERROR, "the client has a bug; please report it", bug);
  }

  static <T> void after(CompletableFuture<T> future, Runnable next) {
    on(future, value -> next.run(), error -> next.run());
  }

  static <T> void forward(CompletableFuture<T> from, CompletableFuture<T> to) {
    on(from, to::complete, to::completeExceptionally);
  }

  /** Turns an exception of the first step into a failed future. */
  static <T> CompletableFuture<T> start(Supplier<CompletableFuture<T>> step) {
    try {
      return step.get();
    } catch (RuntimeException e) {
      return failedFuture(e);
    }
  }

  static CompletableFuture<Void> all(Stream<? extends CompletableFuture<?>> futures) {
    return CompletableFuture.allOf(futures.toArray(CompletableFuture<?>[]::new));
  }

  static EvenkeelException cause(Throwable error) {
    Throwable cause =
        error instanceof CompletionException && error.getCause() != null ? error.getCause() : error;
    return cause instanceof EvenkeelException known
        ? known
        : new EvenkeelException("unexpected " + cause, cause);
  }
}
