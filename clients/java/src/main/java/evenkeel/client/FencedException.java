package evenkeel.client;

import java.util.Map;

/** The shard or lock has passed to another owner, or the session is lost. */
public final class FencedException extends RefusedException {
  private static final long serialVersionUID = 1;

  public FencedException(String message, String reason, Map<String, String> metadata) {
    super(message, reason, metadata);
  }
}
