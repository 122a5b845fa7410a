package evenkeel.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.CompletableFuture.completedFuture;

import io.grpc.Status;
import java.io.IOException;
import java.io.InputStream;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.concurrent.CompletableFuture;
import org.jspecify.annotations.Nullable;

/** The token and the TLS files, which are read again when they change. */
final class Credentials {
  /** What one attempt presents. */
  record Identity(@Nullable String authorization, @Nullable Tls tls) {
    @Override
    public String toString() {
      return "Identity";
    }
  }

  private static final int FILE_BYTES_MAX = 4 << 20;

  /** Gateways may learn of a new token this much later than the client. */
  private static final long PROPAGATION_MILLIS = 5_000;

  Identity current;
  private final @Nullable String token;
  private final @Nullable Path tokenFile;
  private final Tls.@Nullable Sources tls;
  private CompletableFuture<Void> reloading = completedFuture(null);
  private long rotatingUntil;
  private boolean hasWarned;

  /** Throws {@link IllegalArgumentException} if they are unusable. */
  Credentials(@Nullable String token, @Nullable Path tokenFile, Tls.@Nullable Sources tls) {
    this.token = token;
    this.tokenFile = tokenFile;
    this.tls = tls;
    current = load(null);
  }

  void watchFiles(Loop loop) {
    if (tokenFile != null || tls != null) {
      loop.everySecond(
          () -> {
            var _ = reload(loop);
          });
    }
  }

  /** Whether the same request may succeed later, with these credentials or with newer ones. */
  CompletableFuture<Boolean> mayRetry(Failure failure, Identity used, Loop loop) {
    if (failure.isTransient() || failure.code() != Status.Code.UNAUTHENTICATED) {
      return completedFuture(failure.isTransient());
    }
    return reload(loop).thenApply(done -> !current.equals(used) || Time.now() < rotatingUntil);
  }

  /** Keeps what it has while a file is missing or half written. */
  private CompletableFuture<Void> reload(Loop loop) {
    if (reloading.isDone()) {
      Tls known = current.tls();
      reloading =
          loop.offload(() -> load(known))
              .handle(
                  (loaded, error) -> {
                    if (error != null && !hasWarned) {
                      loop.warn(
                          "the changed credentials cannot be used yet: " + error.getMessage(),
                          null);
                    } else if (error == null && !loaded.equals(current)) {
                      current = loaded;
                      rotatingUntil = Time.now() + PROPAGATION_MILLIS;
                    }
                    hasWarned = error != null;
                    return null;
                  });
    }
    return reloading;
  }

  private Identity load(@Nullable Tls known) {
    String secret = tokenFile == null ? token : read(tokenFile).replace("\ufeff", "");
    if (secret != null && !secret.strip().matches("[ -~]+")) {
      throw new IllegalArgumentException(
          "the token"
              + (tokenFile == null ? "" : " in " + tokenFile)
              + " must be one line of ASCII, as `evenkeel token` prints it");
    }
    return new Identity(
        secret == null ? null : "Bearer " + secret.strip(),
        tls == null ? null : Tls.read(tls, known));
  }

  static String read(Path file) {
    try (InputStream in = Files.newInputStream(file)) {
      return new String(in.readNBytes(FILE_BYTES_MAX), UTF_8);
    } catch (IOException e) {
      throw new IllegalArgumentException(
          "cannot read " + file + "; check its path and permissions: " + e, e);
    }
  }
}
