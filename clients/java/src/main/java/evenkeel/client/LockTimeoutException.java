package evenkeel.client;

/** Somebody else held the lock for the whole wait. */
public final class LockTimeoutException extends EvenkeelException {
  private static final long serialVersionUID = 1;

  public LockTimeoutException(String message) {
    super(message);
  }
}
