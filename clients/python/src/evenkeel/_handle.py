"""What the blocking handles with a `close` have in common."""

from abc import ABC, abstractmethod
from typing import Self


class Handle(ABC):
    @abstractmethod
    def close(self) -> None: ...

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
