package evenkeel.client;

import java.util.Map;

/** The caller lacks the role or the prefix. */
public final class PermissionDeniedException extends RefusedException {
  private static final long serialVersionUID = 1;

  public PermissionDeniedException(String message, String reason, Map<String, String> metadata) {
    super(message, reason, metadata);
  }
}
