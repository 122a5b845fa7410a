package evenkeel.client;

/** The lock was held for the whole wait, perhaps by this client: locks are not reentrant. */
public final class LockTimeoutException extends EvenkeelException {
  private static final long serialVersionUID = 1;

  public LockTimeoutException(String message) {
    super(message);
  }
}
