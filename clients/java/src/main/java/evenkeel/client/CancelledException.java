package evenkeel.client;

/** The thread was interrupted, and still has its interrupt status. Nothing was written. */
public final class CancelledException extends EvenkeelException {
  private static final long serialVersionUID = 1;

  public CancelledException(String message) {
    super(message);
  }
}
