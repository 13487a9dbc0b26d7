"""Lets a class advise on a missing attribute without changing how its subclasses find theirs."""


def look_up_or_raise(instance: object, later_bases: object, name: str, error: AttributeError) -> object:
    """Complete a ``__getattr__`` that only gives advice: raise ``error`` unless another class knows ``name``.

    ``later_bases`` is the caller's ``super()``. Python also calls ``__getattr__`` if a property raises an
    ``AttributeError``, and discards that error, so such a property runs again to report it.
    """
    if inherited := getattr(later_bases, "__getattr__", None):
        return inherited(name)
    if any(name in vars(each) for each in type(instance).__mro__):
        return object.__getattribute__(instance, name)
    raise error
