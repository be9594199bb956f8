"""Libraries that are published under several names, whose builds overwrite each other's files."""

_ACCELERATORS = ("gpu", "directml", "migraphx", "openvino", "qnn", "rocm")
_OPENCV_CONTRIB = ("opencv-contrib-python", "opencv-contrib-python-headless")
_FAMILIES: dict[tuple[str, ...], tuple[str, ...]] = {
    ("onnxruntime",): tuple(f"onnxruntime-{each}" for each in _ACCELERATORS),
    ("opencv-python", "opencv-python-headless"): _OPENCV_CONTRIB,
    _OPENCV_CONTRIB: (),
    ("faiss-cpu",): ("faiss-gpu",),
    ("pillow", "pillow-simd"): (),
    ("psycopg2", "psycopg2-binary"): (),
    ("tensorflow", "tensorflow-cpu"): (),
    ("xgboost", "xgboost-cpu"): (),
}
"""Builds that can replace each other, with those that can replace them but offer more."""


def builds_of(name: str) -> tuple[str, ...]:
    """Return a canonical name, followed by those of the other builds that meet its requirements."""
    for equal, larger in _FAMILIES.items():
        if name in equal:
            return tuple(dict.fromkeys((name, *equal, *larger)))
    return (name,)
