package evenkeel.client;

/** The client or the handle was closed. Nothing was written. */
public final class ClosedException extends EvenkeelException {
  private static final long serialVersionUID = 1;

  public ClosedException(String message) {
    super(message);
  }
}
